//! Positions in the log that identify the history they belong to.

use std::fmt::{self, Display};
use std::str::FromStr;

use borsh::{BorshDeserialize, BorshSerialize};
use ledger::identifier::canonical_bytes;
use ledger::{ClusterId, Hash, Head, Sequence};
use proto::convert::Consistency;
use seams::compiled_once;

use super::{Error, Ledger};
use crate::connection::continuity::contains_log;

/// Names the format: hexadecimal Borsh bytes of a [`Position`], then the start of their BLAKE3 hash.
const PREFIX: &str = "cursor1-";
const CHECKSUM_BYTES: usize = 4;

/// A position in the log. Store it as text of at most 256 characters, and parse it after a restart. It identifies the ledger's
/// history, so resuming from it fails if the ledger has been restored from a backup.
///
/// ```
/// # client::example!(ledger, alice => {
/// let stored: String = ledger.cursor().await?.to_string();
/// let events = alice.events(Some(stored.parse()?));
/// # });
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cursor(pub(super) Position);

#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(super) struct Position {
    cluster: ClusterId,
    incarnation: Option<[u8; 16]>,
    batch: u64,
    /// The size and root of the log after the batch.
    size: Sequence,
    log_root: Hash,
    /// The transaction and number of the last event read, if the batch has further events.
    pub(super) within: Option<(Sequence, u16)>,
}

impl Ledger {
    /// The current end of the log.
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
        self.read(self.0.timeout, read).await
    }

    /// The position after a head that [`Self::client`] has returned, for use with its low-level streams.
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
        let incarnation = self.client().ledger_in_use().and_then(|ledger| ledger.incarnation());
        let Head { cluster, batch, size, log_root, .. } = *head;
        Cursor(Position { cluster, incarnation, batch, size, log_root, within: None })
    }

    /// Checks that the ledger still has the cursor's history, and returns the batch at which a low-level stream resumes.
    /// [`super::Account::events`] does this itself.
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
        self.read(self.0.timeout, || self.check_cursor(cursor)).await
    }

    pub(super) async fn check_cursor(&self, Cursor(stored): &Cursor) -> Result<u64, Error> {
        let newest = self.client().position(Consistency::Linearizable).await?;
        let Cursor(current) = self.cursor_at(&newest);
        if stored.cluster != current.cluster {
            return Err(Error::invalid("the cursor belongs to another ledger: check the ledger's name"));
        }
        if stored.incarnation.is_some() && stored.incarnation != current.incarnation {
            return Err(Error::restored("the cursor belongs to another incarnation"));
        }
        // if the disks of all nodes are rolled back, the incarnation stays the same
        let is_contained = contains_log(self.client(), &newest, stored.size, &stored.log_root).await?;
        if stored.batch > newest.batch || is_contained == Some(false) {
            return Err(Error::restored("the log no longer contains the cursor's position"));
        }
        Ok(stored.batch + u64::from(stored.within.is_none()))
    }
}

impl Display for Cursor {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let bytes = canonical_bytes(&self.0);
        let checksum = hex::encode(&blake3::hash(&bytes).as_bytes()[..CHECKSUM_BYTES]);
        write!(formatter, "{PREFIX}{}{checksum}", hex::encode(bytes))
    }
}

impl FromStr for Cursor {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let decode = || {
            let bytes = hex::decode(text.trim_start_matches('\u{feff}').trim().strip_prefix(PREFIX)?).ok()?;
            let (position, checksum) = bytes.split_last_chunk::<CHECKSUM_BYTES>()?;
            Position::try_from_slice(position).ok().filter(|_| blake3::hash(position).as_bytes().starts_with(checksum))
        };
        let corrupt = || {
            Error::invalid(
                "the text is not a cursor, or was altered: store cursors unchanged, with up to 256 characters",
            )
        };
        decode().map(Self).ok_or_else(corrupt)
    }
}
