//! The capture of a payment hold, in full or in part, and with any further legs.

use ledger::books::hold::{onward_legs, payment_leg_of_hold};
use ledger::{AssetType, Leg, Party, Quantity, SettlementReference, TermsId};

use crate::base::error::EngineError;
use crate::history::view::SettlementPresenter;
use crate::model::record::SettlementRecord;

/// Identifies a proposal or hold.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ProposalLocator {
    Terms(TermsId),
    Reference(Party, SettlementReference),
}

#[derive(Debug, Clone)]
pub(crate) struct DeskCapture {
    pub(crate) hold: ProposalLocator,
    /// The amount to capture, or `None` for the whole hold.
    pub(crate) part: Option<(AssetType, Quantity)>,
    pub(crate) further_legs: Vec<Leg>,
}

impl DeskCapture {
    /// Returns the legs that follow the capture of the hold's `payment`, or `None` if the hold does not cover the amount.
    pub(crate) fn onward_legs(&self, payment: &Leg) -> Option<Vec<Leg>> {
        onward_legs(payment, self.part.unwrap_or((payment.asset, payment.quantity)), &self.further_legs)
    }

    /// Returns the payment of the hold with the legs `proposed`, and the onward legs. Fails unless `party` can capture
    /// the amount from that proposal.
    pub(crate) async fn apply_to(
        &self,
        presenter: &SettlementPresenter,
        proposed: &[Leg],
        party: &Party,
    ) -> Result<(Leg, Vec<Leg>), EngineError> {
        let Some(payment) = payment_leg_of_hold(proposed).filter(|payment| payment.receiver == *party) else {
            let detail = "the proposal is not a hold for this party: accept it as a trade, or reject it";
            return Err(EngineError::TradeMismatch(detail.to_owned()));
        };
        if let Some(onward) = self.onward_legs(payment) {
            return Ok((*payment, onward));
        }
        let [_, held, _] = presenter.format_payer_amount_receiver(payment).await?;
        Err(EngineError::TradeMismatch(format!(
            "the hold is for {held}: capture at most that amount, or reject it"
        )))
    }

    /// Whether `record` is `party`'s capture of this hold.
    pub(crate) fn has_captured(&self, record: &SettlementRecord, party: &Party) -> bool {
        record.capture().is_some_and(|(payment, _)| {
            payment.receiver == *party
                && match &self.hold {
                    ProposalLocator::Terms(terms) => record.terms_id == Some(*terms),
                    ProposalLocator::Reference(payer, reference) => {
                        payment.payer == *payer
                            && (record.is_initiated_by(payer, reference)
                                || record.find_reference(payer, reference).is_some())
                    }
                }
        })
    }
}
