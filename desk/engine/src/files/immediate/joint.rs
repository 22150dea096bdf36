//! Settles a trade in one transaction, if one file acts for both sides and neither side has started the trade.
//!
//! If the trade was already started (by an older desk version, at another desk or concurrently), [`super::matching`]
//! settles it instead. Both paths use the same references, so only one of them can commit.

use std::sync::Arc;

use super::execution::instruction_index_for_line;
use super::matching::{LineSide, is_concurrent_change};
use crate::base::error::EngineError;
use crate::files::lines::FileSession;
use crate::files::planned::PlannedLine;
use crate::files::report::LineReport;
use crate::model::instruction::{AdditionalReferences, Instruction, InstructionAction};

impl FileSession {
    /// Tries to settle both sides in one transaction. Returns `false` if nothing was done, in which case each side must
    /// be settled separately.
    pub(in crate::files) async fn try_settle_as_swap(
        &self,
        line: &PlannedLine,
        sides: [LineSide<'_>; 2],
        report: &mut LineReport,
    ) -> Result<bool, EngineError> {
        let matcher = &self.runner.matcher;
        let Some(own_proposal) = matcher.proposal_for_swap(sides[0]).await else { return Ok(false) };
        let Some(their_proposal) = matcher.proposal_for_swap(sides[1]).await else { return Ok(false) };
        let swap = Instruction {
            action: InstructionAction::Swap,
            expires_in: None,
            counterparty_reference: their_proposal
                .reference
                .filter(|their_proposal| Some(their_proposal) != own_proposal.reference.as_ref()),
            additional_references: AdditionalReferences {
                counterparty_second_reference: their_proposal.additional_references.second_reference,
                ..own_proposal.additional_references
            },
            ..own_proposal
        };
        match self
            .runner
            .settler
            .settle(Arc::clone(&self.caller), instruction_index_for_line(line.line_number), swap)
            .await
        {
            Ok(settlement) => {
                report.set_settlement(settlement);
                Ok(true)
            }
            Err(error) if error.is_outcome_unknown() => Err(error),
            // Fall back to settling each side separately. An ISO 20022 message stays valid even if the other side
            // cannot deliver, and each side needs its own failure reason.
            Err(error) if is_concurrent_change(&error) || line.iso_message.is_some() => {
                matcher.follower().wait_until_caught_up().await?;
                Ok(false)
            }
            Err(error) => Err(error),
        }
    }
}
