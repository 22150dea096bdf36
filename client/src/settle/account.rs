//! An account's state and options. Its operations are in the sibling modules.

use std::fmt;
use std::path::PathBuf;
use std::sync::atomic::AtomicU32;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use injected_bugs::{InjectedBug, is_injected};
use ledger::reference_retention::ReferenceStatus;
use ledger::{AssetType, LogTime, Party, SettlementReference};
use proto::convert::Balances;
use seams::sync::Mutex;

use super::connection::TIMEOUT_MAX;
use super::reference_queue::ReferenceQueues;
use super::signing::SignerWithTimeout;
use super::swaps::OpenSwaps;
use super::{Error, Ledger, to_log_time};
use crate::connection::lookups::CoalescedLookups;
use crate::funding::strategy::{self, AssetScope, OpenFault, RefreshMode, StrategyOptions, StrategyOwner, Swapper};
use crate::{Client, Signer};

/// A handle for making payments and trades as one party. Clones share their state, and any number of calls can run
/// concurrently.
///
/// Every write takes a reference of 1 to 140 bytes, which must be unique for the party. References that look the same,
/// for example because they differ only in Unicode normalisation, count as one. See the [guarantees](super#guarantees),
/// and [`super::ErrorKind`] for the errors that all writes share.
///
/// In the examples, Alice holds 1,000 USD and Bob holds 50 BOND. `purchase` and `sale` are their sides of a
/// [`super::Trade`].
#[derive(Clone)]
pub struct Account {
    pub(super) state: Arc<AccountState>,
    pub(super) timeout: Duration,
    pub(super) not_after: Option<LogTime>,
}

pub(super) struct AccountState {
    pub(super) ledger: Ledger,
    pub(super) party: Party,
    pub(super) signer: Arc<SignerWithTimeout>,
    /// The party file or key file from which the account was opened.
    pub(super) party_or_key_file_path: OnceLock<PathBuf>,
    /// A client that uses only this party's read credential.
    pub(super) client: Client,
    /// Selects the positions that pay for the account's transactions. `None` once the connection is closed.
    funding_strategy: Mutex<Option<Arc<Swapper>>>,
    pub(super) reference_queues: ReferenceQueues,
    pub(super) swaps: Mutex<OpenSwaps>,
    pub(super) opened_at: LogTime,
    /// The number of upcoming writes that check the ledger for their reference before submitting. The counter is raised
    /// after a duplicate write, because more duplicates are then likely.
    pub(super) writes_left_to_check_for_duplicates: AtomicU32,
    pub(super) reference_lookups: CoalescedLookups<(Party, SettlementReference), ReferenceStatus, Error>,
    pub(super) proposal_lookups: CoalescedLookups<ledger::TermsId, Option<proto::convert::Proposal>, Error>,
    pub(super) balance_lookups: CoalescedLookups<Option<AssetType>, Balances, Error>,
}

impl Account {
    /// The party's id, to which others send payments.
    ///
    /// ```
    /// # client::example!(alice => {
    /// println!("pay to {}", alice.party().address());
    /// # });
    /// ```
    #[must_use]
    pub fn party(&self) -> Party {
        self.state.party
    }

    /// Returns a handle whose writes cannot commit at or after `time`, by the ledger's clock.
    ///
    /// Store `time` with the reference, and supply it whenever you repeat the call. After that time, a repeated call
    /// returns either the original settlement or error 200, which proves that no attempt will ever commit. If the
    /// ledger has pruned references from the 30 days before `time`, the call fails with [`super::ErrorKind::Pruned`]
    /// instead of error 200.
    ///
    /// `time` must be at most 30 days ahead. **It must also be within the ledger's retention period for references**,
    /// or a call repeated before `time` can pay again. For a proposal, the limit applies to making it, not to accepting
    /// it.
    ///
    /// ```
    /// # client::example!(local, ledger, alice, bob, usd => {
    /// let limited = alice.not_after(ledger.now() + Duration::from_secs(60));
    /// local.clock().advance(Duration::from_secs(61));
    /// let error = limited.pay("P-1", bob.party(), usd.amount("1")?).await.unwrap_err();
    /// assert_eq!((error.kind(), error.code()), (ErrorKind::Rejected, 200));
    /// # });
    /// ```
    #[must_use = "the limit applies only to the returned handle"]
    pub fn not_after(&self, time: SystemTime) -> Self {
        Self { not_after: (!is_injected(InjectedBug::NotAfterIgnored)).then_some(to_log_time(time)), ..self.clone() }
    }

    /// Returns a handle to the same account whose calls use `timeout`. A write that times out can still commit.
    ///
    /// ```
    /// # client::example!(alice, bob, usd => {
    /// alice.timeout(Duration::from_secs(60)).pay("P-1", bob.party(), usd.amount("1")?).await?;
    /// # });
    /// ```
    #[must_use = "the timeout applies only to the returned handle"]
    pub fn timeout(&self, timeout: Duration) -> Self {
        Self { timeout: timeout.min(TIMEOUT_MAX), ..self.clone() }
    }

    pub(super) async fn open(ledger: &Ledger, party: Party, signer: Arc<dyn Signer>) -> Result<Self, Error> {
        let (client, timeout) = (ledger.client().reading_as([party]), ledger.0.timeout);
        let signer = Arc::new(SignerWithTimeout::new(signer, timeout));
        let owner = StrategyOwner { signer: signer.as_dyn_signer(), assets: AssetScope::ALL };
        let options = StrategyOptions { submitter: Some(ledger.0.submitter.clone()), ..StrategyOptions::default() };
        let strategy = match strategy::open_with_refresh_mode(
            &client,
            owner,
            &ledger.0.funding_strategy,
            &options,
            RefreshMode::OnDemand,
        )
        .await
        {
            Ok(strategy) => Mutex::new(Some(Arc::new(
                strategy.swapper().map_err(Error::from_unsettled)?.with_limited_reserved_funds(),
            ))),
            Err(OpenFault::Problem(problem)) => return Err(problem.into()),
            Err(fault) => return Err(Error::invalid_argument(fault)),
        };
        let opened_at = client.now();
        let (file, reference_queues, swaps, expected_repeats, reference_lookups, balance_lookups) = Default::default();
        let state = AccountState {
            ledger: ledger.clone(),
            party,
            signer,
            party_or_key_file_path: file,
            client,
            funding_strategy: strategy,
            reference_queues,
            swaps,
            opened_at,
            writes_left_to_check_for_duplicates: expected_repeats,
            reference_lookups,
            proposal_lookups: CoalescedLookups::default(),
            balance_lookups,
        };
        Ok(Self { state: Arc::new(state), timeout, not_after: None })
    }

    pub(super) fn ledger(&self) -> &Ledger {
        &self.state.ledger
    }

    pub(super) fn client(&self) -> &Client {
        &self.state.client
    }

    pub(super) fn funding_strategy(&self) -> Result<Arc<Swapper>, Error> {
        self.state.funding_strategy.lock().clone().ok_or_else(Error::connection_closed)
    }
}

impl AccountState {
    /// Releases the funds of open swap offers, and drops the strategy so that its task exits.
    pub(super) fn stop(&self) {
        *self.swaps.lock() = OpenSwaps::default();
        *self.funding_strategy.lock() = None;
    }
}

impl fmt::Debug for Account {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "Account({})", self.party().address())
    }
}
