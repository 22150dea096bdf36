//! Sends server streams at each client's own pace, with a timeout for slow clients.

use std::future::Future;
use std::time::Duration;

use proto::{Problem, ProblemKind};
use tokio::sync::mpsc;
use tokio::time::timeout;

/// How long a client may stop reading before it is disconnected. The client can then resume where it stopped.
const SLOW_CLIENT_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs `sending` until it finishes or the client disconnects. An error is sent as the last item of the stream.
pub(super) async fn stream_until_disconnected<T: Send, F>(
    sender: mpsc::Sender<Result<T, Problem>>,
    sending: impl FnOnce(mpsc::Sender<Result<T, Problem>>) -> F,
) where
    F: Future<Output = Result<(), Problem>>,
{
    let streaming = async {
        if let Err(problem) = sending(sender.clone()).await {
            // Ignore a failure to send the error, because the client may have disconnected or stopped reading.
            drop(timeout(SLOW_CLIENT_TIMEOUT, sender.send(Err(problem))).await);
        }
    };
    tokio::select! {
        () = streaming => {}
        () = sender.closed() => {}
    }
}

/// Sends one stream item to the client, waiting for buffer space if necessary.
///
/// # Errors
/// Fails if the client has disconnected, or reads nothing within the timeout.
pub(super) async fn send_stream_item<T>(sender: &mpsc::Sender<Result<T, Problem>>, item: T) -> Result<(), Problem> {
    match timeout(SLOW_CLIENT_TIMEOUT, sender.send(Ok(item))).await {
        Ok(Ok(())) => Ok(()),
        Ok(Err(_)) => Err(Problem::new(ProblemKind::Cancelled, "the client has disconnected")),
        Err(_) => Err(Problem::new(ProblemKind::Overloaded, format!("nothing was read for {SLOW_CLIENT_TIMEOUT:?}"))),
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    const HANG_TIMEOUT: Duration = Duration::from_secs(600);

    type Sender = mpsc::Sender<Result<u8, Problem>>;

    fn final_error() -> Problem {
        Problem::new(ProblemKind::ShuttingDown, "over")
    }

    async fn send_forever(sender: Sender) -> Result<(), Problem> {
        loop {
            send_stream_item(&sender, 7).await?;
        }
    }

    async fn send_once(sender: Sender) -> Result<(), Problem> {
        send_stream_item(&sender, 7).await?;
        Err(final_error())
    }

    #[tokio::test(start_paused = true)]
    async fn a_stalled_reader_is_disconnected() {
        let (sender, mut reader) = mpsc::channel(1);
        timeout(HANG_TIMEOUT, stream_until_disconnected(sender, send_forever)).await.expect("the stream ends");
        assert_eq!(reader.recv().await.unwrap(), Ok(7));
        assert_eq!(reader.recv().await, None, "no more items follow");
    }

    #[tokio::test(start_paused = true)]
    async fn the_error_that_ends_a_stream_is_sent_unless_the_reader_stalls() {
        for reads in [true, false] {
            let (sender, mut reader) = mpsc::channel(1);
            let reading = async {
                let mut read = Vec::new();
                while reads && let Some(item) = reader.recv().await {
                    read.push(item);
                }
                read
            };
            let (result, read) =
                tokio::join!(timeout(HANG_TIMEOUT, stream_until_disconnected(sender, send_once)), reading);
            result.expect("the stream ends");
            assert_eq!(read, if reads { vec![Ok(7), Err(final_error())] } else { Vec::new() });
        }
    }
}
