//! Checks that the ledger's log still extends a previously read history. Event cursors and the desk's journal rely on
//! this check.

use ledger::{Hash, Head, Sequence};
use proto::{Problem, ProblemKind};

use crate::connection::client::Client;

/// Returns whether the log with this `size` and Merkle `root` is a prefix of the log at the head `newest`. Returns
/// `None` if that part of the history was pruned.
///
/// # Errors
/// If no node responds in time.
pub async fn has_log_prefix(
    client: &Client,
    newest: &Head,
    size: Sequence,
    root: &Hash,
) -> Result<Option<bool>, Problem> {
    if size == Sequence::default() || size > newest.size {
        return Ok(Some(size <= newest.size));
    }
    match client.consistency(size, newest.size).await {
        Ok(proof) => Ok(Some(proof.old_root == *root)),
        Err(pruned) if pruned.kind == ProblemKind::PositionUnavailable => Ok(None),
        Err(problem) => Err(problem),
    }
}
