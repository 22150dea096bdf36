//! Cursors: log positions that also identify the ledger's history, so that a restore or rollback is detected on
//! resuming.

use std::fmt::{self, Display};
use std::str::FromStr;
use std::time::SystemTime;

use borsh::{BorshDeserialize, BorshSerialize};
use ledger::identifier::canonical_bytes;
use ledger::{ClusterId, Hash, Head, LogTime, Party, Sequence, SettlementEvent};
use proto::ProblemKind;
use proto::convert::{Consistency, LogPosition};
use proto::wire::find_position_request::After;
use seams::compiled_once;

use super::{Error, ErrorKind, Ledger, to_log_time};
use crate::connection::continuity::has_log_prefix;

/// The text prefix of a cursor without a party. It is followed by the hexadecimal Borsh encoding of a
/// [`CursorPosition`] and a truncated BLAKE3 checksum.
const PREFIX_WITHOUT_PARTY: &str = "cursor1-";
/// The text prefix of a cursor whose encoding has a [`PartyIdPrefix`] after the position.
const PREFIX_WITH_PARTY: &str = "cursor2-";
const CHECKSUM_BYTES: usize = 4;

/// The first 12 bytes of a party id, used to order the accounts that share an event. A longer prefix would not fit in a
/// 256-character cursor.
type PartyIdPrefix = [u8; 12];
/// The sort key of a cursor or event within one ledger history: batch, event and party.
pub(super) type SortKey = (u64, (Sequence, u16), PartyIdPrefix);

/// The number of an event that combines all events of its transaction. It sorts after each of them.
pub(super) const WHOLE_TRANSACTION: u16 = u16::MAX - 1;

/// A position in the log. Store it as text of at most 256 characters, and parse it after a restart. It identifies the
/// ledger's history, so resuming from it fails if the ledger has been restored from a backup.
///
/// ```
/// # client::example!(ledger, alice => {
/// let stored: String = ledger.cursor().await?.to_string();
/// let events = alice.events(Some(stored.parse()?));
/// # });
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cursor(pub(super) CursorPosition);

#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(super) struct CursorPosition {
    cluster: ClusterId,
    incarnation: Option<[u8; 16]>,
    batch: u64,
    /// The number of transactions in the log after the batch.
    log_size: Sequence,
    log_root: Hash,
    /// The log position and event number of the last event read, or `None` if the batch has no further events.
    pub(super) last_event_position: Option<(Sequence, u16)>,
    /// The last party that received `last_event_position`. It is set only if other accounts in the stream have yet to
    /// receive the same event.
    #[borsh(skip)]
    last_event_recipient: Option<PartyIdPrefix>,
}

impl Cursor {
    pub(super) const fn batch(&self) -> u64 {
        self.0.batch
    }

    pub(super) fn sort_key(&self) -> SortKey {
        (
            self.0.batch,
            self.0.last_event_position.unwrap_or((Sequence::new(u64::MAX), u16::MAX)),
            self.0.last_event_recipient.unwrap_or([u8::MAX; _]),
        )
    }

    /// Returns whether a stream at `position`, or at the start of the log, has reached this cursor.
    #[doc(hidden)]
    #[must_use]
    pub fn is_reached_at(&self, position: Option<&Self>) -> bool {
        position.map_or(self.batch() == 0, |position| position.sort_key() >= self.sort_key())
    }

    /// Returns whether a stream that has reached this cursor has delivered `event`, of batch `batch`, to `party`.
    pub(super) fn includes(&self, batch: u64, event: &SettlementEvent, party: &Party) -> bool {
        let is_combined = self.0.last_event_position == Some((event.sequence, WHOLE_TRANSACTION));
        let number = if is_combined { WHOLE_TRANSACTION } else { event.number };
        let party = party.as_bytes().first_chunk().copied().unwrap_or_default();
        (batch, (event.sequence, number), party) <= self.sort_key()
    }

    /// Returns the cursor just after the batch of `head`.
    pub(super) const fn after_batch(head: &Head, incarnation: Option<[u8; 16]>) -> Self {
        let Head { cluster, batch, size, log_root, .. } = *head;
        Self(CursorPosition {
            cluster,
            incarnation,
            batch,
            log_size: size,
            log_root,
            last_event_position: None,
            last_event_recipient: None,
        })
    }

    /// Returns whether the cursor is within or just after the batch of `head`, in the same history.
    pub(super) fn is_in_batch_of(&self, head: &Head) -> bool {
        let CursorPosition { cluster, batch, log_size, log_root, .. } = self.0;
        (cluster, batch, log_size, log_root) == (head.cluster, head.batch, head.size, head.log_root)
    }

    /// Returns the cursor just after `event` in the same batch. If `party` is given, a stream that resumes from the
    /// cursor still delivers the event to the parties that sort after `party`.
    pub(super) fn after_event(&self, event: &SettlementEvent, party: Option<&Party>) -> Self {
        let party = party.and_then(|party| party.as_bytes().first_chunk().copied());
        Self(CursorPosition {
            last_event_position: Some((event.sequence, event.number)),
            last_event_recipient: party,
            ..self.0
        })
    }
}

impl Ledger {
    /// Returns a cursor at the current end of the log.
    ///
    /// ```
    /// # client::example!(ledger, bob => {
    /// let mut new_events = bob.events(Some(ledger.cursor().await?));
    /// # });
    /// ```
    ///
    /// # Errors
    /// If the cluster is unavailable.
    #[compiled_once]
    pub async fn cursor(&self) -> Result<Cursor, Error> {
        let read = || async { Ok(self.cursor_at(&self.client().position(Consistency::Linearizable).await?)) };
        self.read_with_retries(self.0.timeout, read).await
    }

    /// Returns a cursor before the oldest retained event. Use the cursor promptly, because that event is the next to be
    /// pruned.
    ///
    /// ```
    /// # client::example!(ledger, bob => {
    /// let mut retained = bob.events(Some(ledger.earliest_cursor().await?));
    /// # });
    /// ```
    ///
    /// # Errors
    /// If the cluster is unavailable.
    #[compiled_once]
    pub async fn earliest_cursor(&self) -> Result<Cursor, Error> {
        self.read_with_retries(self.0.timeout, || async {
            Ok(self.cursor_from_position(self.client().find_log_position(None).await?))
        })
        .await
    }

    /// Returns a cursor after all settlements that committed at or before `time`. The ledger's clock applies, with
    /// millisecond resolution.
    ///
    /// ```
    /// # client::example!(ledger, alice, bob, usd => {
    /// let paid = alice.pay("P-1", bob.party(), usd.amount("1")?).await?;
    /// let closing = bob.balances_at(&ledger.cursor_at_time(paid.time().unwrap()).await?).await?;
    /// # });
    /// ```
    ///
    /// # Errors
    /// [`ErrorKind::Invalid`] if the time is in the future, or [`ErrorKind::Pruned`] if it precedes the retained
    /// history.
    #[compiled_once]
    pub async fn cursor_at_time(&self, time: SystemTime) -> Result<Cursor, Error> {
        self.read_with_retries(self.0.timeout, || self.find_cursor_at_time(to_log_time(time))).await
    }

    async fn find_cursor_at_time(&self, time: LogTime) -> Result<Cursor, Error> {
        let find = || self.client().find_log_position(Some(After::TimeMs(time.unix_millis())));
        let (mut found, now) = (find().await?, self.client().now());
        if time > now.max(found.newest_head.log_time) {
            return Err(Error::invalid_argument(
                "the time is in the future: check its time zone, or use `cursor` for the present",
            ));
        }
        // Advance log time past `time` and search again, because until then further settlements can still commit at or
        // before `time`.
        if found.newest_head.log_time <= time && time < now {
            if !self.has_log_time_reached(time.plus_millis(1)).await? {
                let message =
                    "the ledger's clock has not passed that time: repeat the call later, or check this machine's clock";
                return Err(Error::from_problem_kind(ErrorKind::Unavailable, ProblemKind::StaleRead, message)
                    .with_transient(true));
            }
            found = find().await?;
        }
        Ok(self.cursor_from_position(found))
    }

    fn cursor_from_position(
        &self,
        LogPosition { batch, log_size: size, log_root, newest_head: newest, .. }: LogPosition,
    ) -> Cursor {
        self.cursor_at(&Head { batch, size, log_root, ..newest })
    }

    /// Converts a head from the low-level client ([`Self::client`]) to a cursor just after that head's batch.
    ///
    /// ```
    /// # client::example!(ledger, alice => {
    /// # use client::Consistency;
    /// let page = ledger.client().holdings(&alice.party(), None, 1_000, Consistency::Linearizable).await?;
    /// let cursor = ledger.cursor_at(&page.head);
    /// # });
    /// ```
    #[must_use]
    pub fn cursor_at(&self, head: &Head) -> Cursor {
        Cursor::after_batch(head, self.client().ledger_in_use().and_then(|ledger| ledger.incarnation()))
    }

    /// Checks that the ledger still has the cursor's history, and returns the batch at which a low-level stream
    /// resumes. [`super::Account::events`] does this itself.
    ///
    /// ```
    /// # client::example!(ledger => {
    /// # use client::Watch;
    /// # let cursor = ledger.cursor().await?;
    /// let watch = Watch { from_batch: ledger.resume(&cursor).await?, ..Watch::default() };
    /// let updates = ledger.client().updates(&watch).await?;
    /// # });
    /// ```
    ///
    /// # Errors
    /// [`super::ErrorKind::Restored`] if the ledger was restored or rolled back since the cursor was created.
    #[compiled_once]
    pub async fn resume(&self, cursor: &Cursor) -> Result<u64, Error> {
        self.read_with_retries(self.0.timeout, || self.check_cursor(cursor)).await
    }

    pub(super) async fn check_cursor(&self, Cursor(stored): &Cursor) -> Result<u64, Error> {
        let newest = self.client().position(Consistency::Linearizable).await?;
        let Cursor(current) = self.cursor_at(&newest);
        if stored.cluster != current.cluster {
            return Err(Error::invalid_argument("the cursor belongs to another ledger: check the ledger's name"));
        }
        if stored.incarnation.is_some() && stored.incarnation != current.incarnation {
            return Err(Error::ledger_restored("the cursor belongs to another incarnation"));
        }
        // Also check that the log still contains the cursor, because rolling back the disks of all nodes does not
        // change the incarnation.
        let is_contained = has_log_prefix(self.client(), &newest, stored.log_size, &stored.log_root).await?;
        if stored.batch > newest.batch || is_contained == Some(false) {
            return Err(Error::ledger_restored("the log no longer contains the cursor's position"));
        }
        Ok(stored.batch + u64::from(stored.last_event_position.is_none()))
    }
}

impl Display for Cursor {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (mut bytes, prefix) = (
            canonical_bytes(&self.0),
            if self.0.last_event_recipient.is_some() { PREFIX_WITH_PARTY } else { PREFIX_WITHOUT_PARTY },
        );
        bytes.extend(self.0.last_event_recipient.iter().flatten());
        let checksum = hex::encode(&blake3::hash(&bytes).as_bytes()[..CHECKSUM_BYTES]);
        write!(formatter, "{prefix}{}{checksum}", hex::encode(bytes))
    }
}

impl FromStr for Cursor {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let decode = || {
            let (prefix, digits) =
                text.trim_start_matches('\u{feff}').trim().split_at_checked(PREFIX_WITHOUT_PARTY.len())?;
            let bytes = hex::decode(digits).ok()?;
            let (content, checksum) = bytes.split_last_chunk::<CHECKSUM_BYTES>()?;
            let position = match prefix {
                PREFIX_WITHOUT_PARTY => CursorPosition::try_from_slice(content),
                PREFIX_WITH_PARTY => borsh::from_slice(content)
                    .map(|(position, party)| CursorPosition { last_event_recipient: Some(party), ..position }),
                _ => return None,
            };
            position.ok().filter(|_| blake3::hash(content).as_bytes().starts_with(checksum))
        };
        let corrupt = || {
            Error::invalid_argument(
                "the text is not a cursor, or was altered: pass the `cursor` of an event or a balance unchanged. It has up to \
                 256 characters",
            )
        };
        decode().map(Self).ok_or_else(corrupt)
    }
}
