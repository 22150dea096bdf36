//! Checks that the ledger continues a history that was read earlier. Event cursors and the desk's journal rely on this.

use ledger::{Hash, Head, Sequence};
use proto::{Problem, ProblemKind};

use crate::connection::client::Client;

/// Whether the log at `newest` begins with the log of this size and root. Returns `None` if that part was pruned.
///
/// # Errors
/// If no node responds in time.
pub async fn contains_log(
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
