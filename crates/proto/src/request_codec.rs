//! The codec of the gRPC services that clients call. It keeps a large request from stalling a server's other tasks.

use bytes::Buf;
use tokio::runtime::{Handle, RuntimeFlavor};
use tonic::codec::{BufferSettings, Codec, DecodeBuf, Decoder};

/// The largest request that is decoded without handing the thread's other tasks to another thread. Decoding it takes a
/// few milliseconds at worst.
const INLINE_REQUEST_BYTES_MAX: usize = 256 * 1024;

/// Wraps a codec or its decoder. `build.rs` inserts it into the generated servers.
#[derive(Debug)]
pub(crate) struct RequestCodec<C>(pub(crate) C);

impl<C: Codec> Codec for RequestCodec<C> {
    type Encode = C::Encode;
    type Decode = C::Decode;
    type Encoder = C::Encoder;
    type Decoder = RequestCodec<C::Decoder>;

    fn encoder(&mut self) -> Self::Encoder {
        self.0.encoder()
    }

    fn decoder(&mut self) -> Self::Decoder {
        RequestCodec(self.0.decoder())
    }
}

impl<D: Decoder> Decoder for RequestCodec<D> {
    type Item = D::Item;
    type Error = D::Error;

    fn decode(&mut self, source: &mut DecodeBuf<'_>) -> Result<Option<Self::Item>, Self::Error> {
        without_stalling_other_tasks(source.remaining(), || self.0.decode(source))
    }

    fn buffer_settings(&self) -> BufferSettings {
        self.0.buffer_settings()
    }
}

fn without_stalling_other_tasks<T>(request_bytes: usize, decode: impl FnOnce() -> T) -> T {
    let can_hand_over = || Handle::try_current().is_ok_and(|it| it.runtime_flavor() == RuntimeFlavor::MultiThread);
    if request_bytes > INLINE_REQUEST_BYTES_MAX && can_hand_over() {
        return tokio::task::block_in_place(decode);
    }
    decode()
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::time::Duration;

    use super::*;

    #[test]
    fn the_only_worker_thread_runs_other_tasks_while_a_large_request_is_decoded() {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).build().expect("a runtime");
        let request = runtime.spawn(async {
            let (sender, receiver) = mpsc::channel();
            Handle::current().spawn(async move { sender.send(()) });
            without_stalling_other_tasks(INLINE_REQUEST_BYTES_MAX + 1, || {
                receiver.recv_timeout(Duration::from_secs(60))
            })
        });
        assert_eq!(runtime.block_on(request).expect("the task completes"), Ok(()));
    }
}
