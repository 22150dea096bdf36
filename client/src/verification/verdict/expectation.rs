//! Expectations that a verified file is checked against: a settlement state, a reference, and an exact set of legs.

use ledger::{AssetType, Leg, Party, Quantity};

use super::{ProofVerdict, ProvedSettlement, VerifiedFile};
use crate::transaction::amount::DecimalAmount;
use crate::transaction::text::{look_alike, quoted_text};

/// The amount of an expected leg.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum ExpectedAmount {
    /// An amount in minor units, which can be compared without knowing the asset's decimal places.
    Minor(Quantity),
    /// An amount in whole units, such as `1000.50`. The file must prove the asset's decimals. A number without a
    /// decimal point is accepted only if the asset has no decimals, because a wallet reads such a number as minor
    /// units.
    Whole(DecimalAmount),
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct ExpectedLeg {
    payer: Party,
    receiver: Party,
    amount: ExpectedAmount,
    asset: AssetType,
}

/// Criteria that select settlements in a verified file, and the state that they must have.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SettlementExpectation {
    expected_verdict: Option<ProofVerdict>,
    reference_and_owner: Option<(String, Option<Party>)>,
    legs: Vec<ExpectedLeg>,
}

/// The reason why a valid receipt or proof file does not show the expected settlement.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum UnmetExpectation {
    /// No settlement in the file has the expected reference. The flag is true if the expectation also specified the
    /// reference's owner.
    #[error("it has no settlement with the reference {}{}", quoted_text(.0), if *.1 { " of that party" } else { "" })]
    Reference(String, bool),
    /// An expected amount cannot be turned into minor units.
    #[error("the expected amount of {} cannot be compared: {why}", .asset.symbol)]
    Amount {
        /// The asset of the expected amount.
        asset: AssetType,
        /// The reason why the amount cannot be converted.
        why: String,
    },
    /// No settlement has exactly the expected legs.
    #[error("{0}")]
    Legs(String),
    /// The settlement state that the file proves differs from the expected state.
    #[error("the verdict is \"{}\", not \"{}\"", .found.name(), .expected.name())]
    State {
        /// The state that the file proves for the matching settlements.
        found: ProofVerdict,
        /// The state that the expectation requires.
        expected: ProofVerdict,
    },
}

impl SettlementExpectation {
    /// Creates an expectation that the settlement has settled, meaning that every leg was paid.
    #[must_use]
    pub fn settled() -> Self {
        Self::default().state(ProofVerdict::Settled)
    }

    /// Requires the selected settlements to be in `state`. [`ProofVerdict::Committed`] is satisfied by any committed
    /// transaction.
    #[must_use]
    pub fn state(self, state: ProofVerdict) -> Self {
        Self { expected_verdict: Some(state), ..self }
    }

    /// Restricts the expectation to settlements with this reference, or with a different spelling that looks the same.
    /// Any party can use any reference, so also specify the reference's `owner` or the legs.
    #[must_use]
    pub fn reference(self, reference: &str, owner: Option<Party>) -> Self {
        Self { reference_and_owner: Some((reference.to_owned(), owner)), ..self }
    }

    /// Adds an expected leg. A settlement matches only if it has exactly the expected legs, in any order.
    #[must_use]
    pub fn leg(mut self, payer: Party, receiver: Party, amount: ExpectedAmount, asset: AssetType) -> Self {
        self.legs.push(ExpectedLeg { payer, receiver, amount, asset });
        self
    }
}

impl VerifiedFile {
    /// Checks the file against an expectation, and returns the settlements that match the expected reference and legs.
    /// All of them must be in the expected state.
    ///
    /// # Errors
    /// If no settlement matches the expected reference or legs, or the state differs. The first unmet condition is
    /// reported.
    pub fn expect(&self, expectation: &SettlementExpectation) -> Result<Vec<&ProvedSettlement>, UnmetExpectation> {
        let matching_settlements = self.filter_by_legs(self.filter_by_reference(expectation)?, expectation)?;
        let found = self.verdict_on(&matching_settlements);
        match expectation.expected_verdict {
            Some(ProofVerdict::Committed) if found != ProofVerdict::Failed => Ok(matching_settlements),
            Some(expected) if expected != found => Err(UnmetExpectation::State { found, expected }),
            Some(_) | None => Ok(matching_settlements),
        }
    }

    /// Returns the settlements to display for an expectation, whether or not it is met. Settlements are filtered by the
    /// expected reference, and also by the expected legs if any settlement matches them.
    ///
    /// # Errors
    /// If no settlement has the expected reference.
    pub fn select(&self, expectation: &SettlementExpectation) -> Result<Vec<&ProvedSettlement>, UnmetExpectation> {
        let matching_settlements = self.filter_by_reference(expectation)?;
        Ok(self.filter_by_legs(matching_settlements.clone(), expectation).unwrap_or(matching_settlements))
    }

    fn filter_by_reference(
        &self,
        expectation: &SettlementExpectation,
    ) -> Result<Vec<&ProvedSettlement>, UnmetExpectation> {
        let Some((expected_reference, owner)) = &expectation.reference_and_owner else { return Ok(self.about()) };
        let has_reference = |settlement: &&ProvedSettlement| {
            let mut given = settlement.references.iter();
            given.any(|(party, given)| {
                owner.is_none_or(|owner| owner == *party) && look_alike(given.as_str(), expected_reference)
            })
        };
        let matching_settlements: Vec<_> = self.settlements.iter().filter(has_reference).collect();
        if matching_settlements.is_empty() {
            Err(UnmetExpectation::Reference(expected_reference.clone(), owner.is_some()))
        } else {
            Ok(matching_settlements)
        }
    }

    fn filter_by_legs<'a>(
        &self,
        settlements: Vec<&'a ProvedSettlement>,
        expectation: &SettlementExpectation,
    ) -> Result<Vec<&'a ProvedSettlement>, UnmetExpectation> {
        if expectation.legs.is_empty() {
            return Ok(settlements);
        }
        let (mut matching, mut differences) = (Vec::new(), Vec::new());
        for settlement in settlements {
            match self.compare_legs(settlement, &expectation.legs) {
                Ok(()) => matching.push(settlement),
                Err(difference) => differences.push(difference),
            }
        }
        if !matching.is_empty() {
            return Ok(matching);
        }
        let count = differences.len();
        let most_specific =
            differences.into_iter().find(|it| count == 1 || matches!(it, UnmetExpectation::Amount { .. }));
        Err(most_specific.unwrap_or_else(|| {
            UnmetExpectation::Legs(match count {
                0 => "it shows no payment and no terms".to_owned(),
                _ => format!("none of its {count} settlements has exactly the expected legs"),
            })
        }))
    }

    fn compare_legs(&self, settlement: &ProvedSettlement, expected: &[ExpectedLeg]) -> Result<(), UnmetExpectation> {
        let mut unmatched_legs = settlement.legs.clone();
        for (number, leg) in (1..).zip(expected) {
            let differs =
                |reason: &str| UnmetExpectation::Legs(format!("expected leg {number} was not found: {reason}"));
            let mut candidates: Vec<&Leg> = unmatched_legs.iter().collect();
            let mut narrow = |fits: &dyn Fn(&Leg) -> bool, reason: &str| {
                candidates.retain(|found| fits(found));
                if candidates.is_empty() { Err(differs(reason)) } else { Ok(()) }
            };
            narrow(
                &|it| (it.payer, it.receiver) == (leg.payer, leg.receiver),
                if unmatched_legs.len() < settlement.legs.len() {
                    "no further leg is from this payer to this receiver"
                } else {
                    "no leg is from this payer to this receiver"
                },
            )?;
            narrow(&|it| it.asset.symbol == leg.asset.symbol, "a different asset is paid")?;
            narrow(&|it| it.asset == leg.asset, &format!("the {} has a different issuer", leg.asset.symbol))?;
            let quantity = self.expected_minor_units(settlement, leg)?;
            let expected_leg = Leg { payer: leg.payer, receiver: leg.receiver, asset: leg.asset, quantity };
            let index = unmatched_legs
                .iter()
                .position(|found| *found == expected_leg)
                .ok_or_else(|| differs("the amount differs"))?;
            unmatched_legs.swap_remove(index);
        }
        if unmatched_legs.is_empty() {
            return Ok(());
        }
        let (found, expected) = (settlement.legs.len(), expected.len());
        Err(UnmetExpectation::Legs(format!(
            "the settlement has {found} legs, not {expected}: specify every leg"
        )))
    }

    fn expected_minor_units(
        &self,
        settlement: &ProvedSettlement,
        leg: &ExpectedLeg,
    ) -> Result<Quantity, UnmetExpectation> {
        let fault = |reason: String| UnmetExpectation::Amount { asset: leg.asset, why: reason };
        let number = match &leg.amount {
            ExpectedAmount::Minor(quantity) => return Ok(*quantity),
            ExpectedAmount::Whole(number) => number,
        };
        let decimals = self.decimals(settlement, &leg.asset).map_err(|reason| fault(reason.to_string()))?;
        if decimals > 0 && !number.has_point() {
            return Err(fault(format!("it has {decimals} decimals, so write whole units with a decimal point")));
        }
        number.quantity(Some(decimals)).map_err(|reason| fault(reason.to_string()))
    }
}
