//! Checks that log order respects real time, in a single scan and without clocks.
//!
//! A stamp is the number of transactions that a gateway had applied, taken when a transaction is invoked and when its
//! response is sent. If one transaction's response precedes another's invocation, the first transaction must come
//! earlier in the log.

use ledger::{Sequence, TransactionId};

use crate::verdict::{Counterexample, Invariant};

/// A transaction's log position, with the logical times (stamps) of its submission and of the response to the client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StampedTransaction {
    /// The transaction's id.
    pub id: TransactionId,
    /// The transaction's log position.
    pub log_position: Sequence,
    /// The number of transactions that the gateway had applied when this transaction arrived.
    pub invocation_stamp: Sequence,
    /// The number of transactions that the gateway had applied when it responded, if known.
    pub response_stamp: Option<Sequence>,
}

/// Checks that the log order of `transactions` is consistent with the real-time order given by their stamps. `before`
/// is the highest invocation stamp of all earlier transactions. Returns the new highest invocation stamp.
///
/// # Errors
/// Reports the first transaction that violates real-time order. A transaction must be sequenced between its invocation
/// and its response. Its response must also not precede the invocation of any transaction that is earlier in the log.
pub fn check_real_time_order(
    before: Sequence,
    transactions: impl Iterator<Item = StampedTransaction>,
) -> Result<Sequence, Box<Counterexample>> {
    let mut latest = before;
    let mut latest_invoked_transaction: Option<StampedTransaction> = None;
    for stamped in transactions {
        let violation = |message: String| {
            Box::new(Counterexample::new(Invariant::RealTime, message).naming(stamped.id, Some(stamped.log_position)))
        };
        let StampedTransaction { log_position: sequence, invocation_stamp: invoked, response_stamp: responded, .. } =
            stamped;
        if let Some(responded) = responded.filter(|responded| *responded < latest) {
            let message = format!(
                "answered when {responded} transactions were applied, and ordered behind one that was invoked later, \
                 when {latest} were"
            );
            let counterexample = *violation(message);
            return Err(Box::new(match latest_invoked_transaction {
                Some(other) => counterexample.naming(other.id, Some(other.log_position)),
                None => counterexample,
            }));
        }
        if invoked > sequence {
            let message =
                format!("invoked when {invoked} transactions were applied, and has place {sequence} among them");
            return Err(violation(message));
        }
        if let Some(responded) = responded.filter(|responded| *responded <= sequence) {
            let message = format!("answered when {responded} transactions were applied, before its place {sequence}");
            return Err(violation(message));
        }
        if invoked > latest {
            latest = invoked;
            latest_invoked_transaction = Some(stamped);
        }
    }
    Ok(latest)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stamped_transaction(sequence: u64, invoked: u64, responded: Option<u64>) -> StampedTransaction {
        StampedTransaction {
            id: TransactionId::from_bytes([u8::try_from(sequence).expect("small"); 32]),
            log_position: Sequence::new(sequence),
            invocation_stamp: Sequence::new(invoked),
            response_stamp: responded.map(Sequence::new),
        }
    }

    fn check_stamps(before: u64, transactions: &[(u64, u64, Option<u64>)]) -> Result<u64, Vec<u64>> {
        let stamps = transactions
            .iter()
            .map(|(sequence, invoked, responded)| stamped_transaction(*sequence, *invoked, *responded));
        let named = |counterexample: Box<Counterexample>| {
            let sequences = counterexample.transactions.iter().filter_map(|named| named.sequence);
            sequences.map(Sequence::get).collect()
        };
        check_real_time_order(Sequence::new(before), stamps).map(Sequence::get).map_err(named)
    }

    #[test]
    fn the_real_time_check_returns_the_highest_invocation_stamp() {
        assert_eq!(check_stamps(2, &[(5, 4, Some(7)), (6, 3, None)]), Ok(4));
        assert_eq!(check_stamps(5, &[(5, 4, Some(7))]), Ok(5));
    }

    #[test]
    fn a_real_time_violation_reports_both_transactions() {
        assert_eq!(check_stamps(0, &[(9, 8, None), (10, 1, Some(7))]), Err(vec![10, 9]));
    }

    #[test]
    fn a_transaction_must_be_sequenced_between_its_invocation_and_its_response() {
        assert_eq!(check_stamps(0, &[(4, 5, None)]), Err(vec![4]));
        assert_eq!(check_stamps(0, &[(4, 1, Some(4))]), Err(vec![4]));
    }
}
