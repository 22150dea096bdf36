//! The gRPC metadata that identifies the target ledger of a client's call, and the error for a call that reaches a
//! different ledger.
//!
//! Nodes and clients both apply [`Addressee::admit`]. Clients must check too, because older nodes ignore the metadata.
//! A call without the metadata is accepted by any ledger.

use ledger::ClusterId;
use tonic::metadata::{MetadataMap, MetadataValue};

use crate::{ConversionFault, Problem, ProblemKind, convert, wire};

/// The metadata key for the hash of the ledger's name, in hexadecimal.
const LEDGER_ID_METADATA_KEY: &str = "seriatim-ledger";
/// The metadata key for the ledger's incarnation, in hexadecimal.
const INCARNATION_METADATA_KEY: &str = "seriatim-incarnation";
/// The tag in an error's [`Problem::resource`] field that identifies the error as a [`LedgerMismatch`].
const MISMATCH_RESOURCE_KIND: &str = "ledger-mismatch";

/// The target of a call: a ledger and, if known, its incarnation. A cluster gets a new incarnation when it is formed or
/// restored. Clusters have no incarnation before protocol version 6.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Addressee {
    ledger: ClusterId,
    incarnation: Option<[u8; 16]>,
}

/// The kind of mismatch between the ledger that a client expects and the ledger that the nodes serve.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum LedgerMismatch {
    /// The node serves a ledger with a different name.
    OtherLedger,
    /// The ledger has the same name, but was restored from a backup or formed anew.
    OtherIncarnation,
    /// The endpoints serve several ledgers, and the client cannot tell which is meant.
    SeveralLedgers,
}

impl Addressee {
    /// Creates a call target for `ledger`. If `incarnation` (the random id of a formed or restored cluster) is `None`,
    /// any incarnation matches.
    #[must_use]
    pub const fn new(ledger: ClusterId, incarnation: Option<[u8; 16]>) -> Self {
        Self { ledger, incarnation }
    }

    /// The hash of the ledger's name.
    #[must_use]
    pub const fn ledger(&self) -> ClusterId {
        self.ledger
    }

    /// Returns the ledger's incarnation, if known: the random id that a cluster gets when it is formed or restored.
    #[must_use]
    pub const fn incarnation(&self) -> Option<[u8; 16]> {
        self.incarnation
    }

    /// Writes the ledger id and incarnation into a request's metadata.
    pub fn name_in(&self, metadata: &mut MetadataMap) {
        let mut insert = |key, digits: String| {
            if let Ok(value) = MetadataValue::try_from(digits) {
                metadata.insert(key, value);
            }
        };
        insert(LEDGER_ID_METADATA_KEY, self.ledger.to_string());
        if let Some(incarnation) = self.incarnation {
            insert(INCARNATION_METADATA_KEY, hex::encode(incarnation));
        }
    }

    /// Reads the target ledger from a request's metadata, if present.
    ///
    /// # Errors
    /// If a value is malformed, or there is an incarnation without a ledger.
    pub fn named_in(metadata: &MetadataMap) -> Result<Option<Self>, Problem> {
        match (
            read_hex_value(metadata, LEDGER_ID_METADATA_KEY)?,
            read_hex_value(metadata, INCARNATION_METADATA_KEY)?,
        ) {
            (Some(ledger), incarnation) => Ok(Some(Self { ledger: ClusterId::from_bytes(ledger), incarnation })),
            (None, None) => Ok(None),
            (None, Some(_)) => Err(Problem::bad_request(
                LEDGER_ID_METADATA_KEY,
                format!("is required with {INCARNATION_METADATA_KEY}"),
            )),
        }
    }

    /// Reads the id and incarnation of a node's ledger from the node's cluster information.
    ///
    /// # Errors
    /// If a field has the wrong length.
    pub fn served_by(node: &wire::ClusterInfo) -> Result<Self, Problem> {
        let invalid_response = |reason: String| Problem::new(ProblemKind::DoubtfulAnswer, reason);
        let ledger = convert::identifier("cluster", &node.cluster);
        let ledger = ledger.map_err(|fault: ConversionFault| invalid_response(fault.to_string()))?;
        let incarnation = (!node.incarnation.is_empty()).then(|| node.incarnation.as_ref().try_into()).transpose();
        Ok(Self {
            ledger,
            incarnation: incarnation.map_err(|fault| invalid_response(format!("incarnation: {fault}")))?,
        })
    }

    /// Checks that a call's target (`requested`) matches the ledger that the node serves (`self`). `name` is the
    /// ledger's name, for error messages.
    ///
    /// # Errors
    /// If the ledger or incarnation does not match. The call has had no effect, and can be retried on another node.
    pub fn admit(&self, name: &str, requested: &Self) -> Result<(), Problem> {
        if self.ledger != requested.ledger {
            let message = format!("the node serves ledger {name:?}, not the expected one with id {}", requested.ledger);
            return Err(LedgerMismatch::OtherLedger.problem(ProblemKind::Unreachable, message));
        }
        match (self.incarnation.map(hex::encode), requested.incarnation.map(hex::encode)) {
            (Some(served), Some(requested)) if served != requested => {
                let message = format!("the node serves incarnation {served} of ledger {name:?}, not {requested}");
                Err(LedgerMismatch::OtherIncarnation.problem(ProblemKind::Unreachable, message))
            }
            // Report `Starting` rather than a mismatch, because a node without an incarnation may be either a lagging
            // member or a node from before a restore.
            (None, Some(requested)) => {
                let message = format!("the node has not reached incarnation {requested} of ledger {name:?}");
                Err(Problem::new(ProblemKind::Starting, message))
            }
            (Some(_) | None, Some(_) | None) => Ok(()),
        }
    }
}

impl LedgerMismatch {
    /// Extracts the ledger mismatch from an error, or returns `None` for any other error.
    #[must_use]
    pub fn of(problem: &Problem) -> Option<Self> {
        let (_, name) = problem.resource.as_ref().filter(|(kind, _)| kind == MISMATCH_RESOURCE_KIND)?;
        [Self::OtherLedger, Self::OtherIncarnation, Self::SeveralLedgers].into_iter().find(|it| it.wire_name() == name)
    }

    /// Creates an error that reports this mismatch.
    #[must_use]
    pub fn problem(self, kind: ProblemKind, message: String) -> Problem {
        Problem {
            resource: Some((MISMATCH_RESOURCE_KIND.to_owned(), self.wire_name().to_owned())),
            ..Problem::new(kind, message)
        }
    }

    const fn wire_name(self) -> &'static str {
        match self {
            Self::OtherLedger => "other-ledger",
            Self::OtherIncarnation => "other-incarnation",
            Self::SeveralLedgers => "several-ledgers",
        }
    }
}

fn read_hex_value<const N: usize>(metadata: &MetadataMap, key: &str) -> Result<Option<[u8; N]>, Problem> {
    let Some(digits) = metadata.get(key) else { return Ok(None) };
    let mut bytes = [0; N];
    hex::decode_to_slice(digits.as_encoded_bytes(), &mut bytes)
        .map_err(|fault| Problem::bad_request(key, format!("expected {N} bytes in hexadecimal: {fault}")))?;
    Ok(Some(bytes))
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;
    use crate::problem::{Effect, Retry};

    fn test_addressee(name: &str, incarnation: Option<u8>) -> Addressee {
        Addressee::new(ClusterId::of_name(name), incarnation.map(|byte| [byte; 16]))
    }

    #[test]
    fn a_node_admits_only_calls_for_its_own_ledger() {
        let rows = [
            (Some(1), test_addressee("venue", Some(1)), Ok(())),
            (Some(1), test_addressee("venue", None), Ok(())),
            (None, test_addressee("venue", None), Ok(())),
            (None, test_addressee("venue", Some(1)), Err(None)),
            (Some(1), test_addressee("venue", Some(2)), Err(Some(LedgerMismatch::OtherIncarnation))),
            (Some(1), test_addressee("other", Some(1)), Err(Some(LedgerMismatch::OtherLedger))),
            (None, test_addressee("other", None), Err(Some(LedgerMismatch::OtherLedger))),
        ];
        for (served, requested, expected) in rows {
            let admitted = test_addressee("venue", served).admit("venue", &requested).map_err(|problem| {
                let problem = Problem::from(tonic::Status::from(problem));
                assert_eq!((problem.retry(), problem.effect()), (Retry::Elsewhere, Effect::None));
                LedgerMismatch::of(&problem)
            });
            assert_eq!(admitted, expected, "{served:?} {requested:?}");
        }
    }

    #[test]
    fn an_addressee_round_trips_through_metadata_and_malformed_metadata_is_refused() {
        let mut metadata = MetadataMap::new();
        assert_eq!(Addressee::named_in(&metadata), Ok(None));
        for addressee in [test_addressee("venue", None), test_addressee("venue", Some(7))] {
            addressee.name_in(&mut metadata);
            assert_eq!(Addressee::named_in(&metadata), Ok(Some(addressee)));
        }
        metadata.insert(LEDGER_ID_METADATA_KEY, MetadataValue::from_static("venue"));
        assert_eq!(Addressee::named_in(&metadata).unwrap_err().kind, ProblemKind::BadRequest);
        metadata.remove(LEDGER_ID_METADATA_KEY);
        assert_eq!(Addressee::named_in(&metadata).unwrap_err().kind, ProblemKind::BadRequest);
    }
}
