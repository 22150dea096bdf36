//! Refuses client calls that are addressed to a different ledger, or to a different incarnation of this ledger.

use std::sync::LazyLock;
use std::time::Duration;

use proto::Problem;
use proto::addressee::{Addressee, LedgerMismatch};
use seams::meters::Counter;
use seams::sync::Mutex;
use tokio::time::Instant;
use tonic::service::Interceptor;
use tonic::{Request, Status};

use crate::api::Api;

/// The shortest time between two log lines about refused calls.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

static MISADDRESSED_CALLS: LazyLock<MisaddressedCalls> = LazyLock::new(MisaddressedCalls::default);

#[derive(Debug, Default)]
struct MisaddressedCalls {
    count: Counter,
    logged_at: Mutex<Option<Instant>>,
}

/// An interceptor that refuses calls addressed to another ledger. Calls that do not specify a ledger are accepted.
#[derive(Debug, Clone)]
pub(super) struct LedgerIdentityInterceptor(pub(super) Api);

impl Interceptor for LedgerIdentityInterceptor {
    fn call(&mut self, request: Request<()>) -> Result<Request<()>, Status> {
        let Some(requested) = Addressee::named_in(request.metadata())? else { return Ok(request) };
        let info = self.0.info();
        let local = Addressee::new(info.identity.cluster, self.0.incarnation().map(|it| *it.as_bytes()));
        local.admit(&info.cluster_name, &requested).inspect_err(record_misaddressed_call)?;
        Ok(request)
    }
}

/// How many calls this process has refused because they were for another ledger.
pub(crate) fn misaddressed_call_count() -> u64 {
    MISADDRESSED_CALLS.count.get()
}

fn record_misaddressed_call(problem: &Problem) {
    if LedgerMismatch::of(problem).is_none() {
        return;
    }
    MISADDRESSED_CALLS.count.add(1);
    let mut logged_at = MISADDRESSED_CALLS.logged_at.lock();
    if logged_at.is_none_or(|at| at.elapsed() >= LOG_INTERVAL) {
        *logged_at = Some(Instant::now());
        let (why, refused) = (&problem.message, MISADDRESSED_CALLS.count.get());
        tracing::warn!(why, refused, "refused a client request for another ledger: check the clients' endpoints");
    }
}
