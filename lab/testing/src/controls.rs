//! The reference model's rules for issuer controls. It shares only ids and flags with the ledger.

use ledger::controls::{Control, ControlledIssuer};
use ledger::rejection::Part;
use ledger::{AssetType, Body, Command, Contract, Intent, Leg, Movements, Party, Rejection, TermsAction, Unlock};

/// Returns the rejection of a transaction that a freeze, a pause or an allow list forbids.
pub fn check_restrictions(body: &Body, is_unspent: impl Fn(Contract) -> bool) -> Result<(), Rejection> {
    let mut involved = parties_by_asset(&body.intent);
    involved.retain(|(asset, ..)| !matches!(&body.intent, Intent::Movements(it) if only_refunds(it, asset)));
    let controlled = involved.into_iter().filter_map(|(asset, party, part, index)| {
        let issuer = ControlledIssuer::of_asset(&asset).or(ControlledIssuer::of_controller(&asset.issuer))?;
        (!body.signers.contains(&issuer.controller())).then_some((issuer, asset, party, part, index))
    });
    let has = |issuer: ControlledIssuer, control| is_unspent(issuer.flag(control).grant());
    let mut pauses = controlled.clone().filter(|(issuer, asset, ..)| {
        asset.issuer == issuer.controller() || has(*issuer, Control::Paused(asset.symbol))
    });
    let mut holders = controlled.filter(|(issuer, _, party, ..)| {
        let is_unlisted = issuer.powers().has_allow_list && !has(*issuer, Control::Allowed(*party));
        *party != issuer.party() && (is_unlisted || has(*issuer, Control::Frozen(*party)))
    });
    let pause = pauses.next().map(|(issuer, ..)| (issuer, Part::Supply, 0));
    match pause.or_else(|| holders.next().map(|(issuer, _, _, part, index)| (issuer, part, index))) {
        Some((issuer, part, index)) => Err(Rejection::MissingSigner { party: issuer.controller(), part, index }),
        None => Ok(()),
    }
}

fn parties_by_asset(intent: &Intent) -> Vec<(AssetType, Party, Part, u16)> {
    let ends = |leg: &Leg, part, index| [(leg.asset, leg.payer, part, index), (leg.asset, leg.receiver, part, index)];
    let holder = |it: &Contract, part, index| it.value().map(|(asset, _)| (asset, it.holder(), part, index));
    match intent {
        Intent::Command(Command::Transfer { asset, from, to, .. }) => {
            [from, to].map(|party| (*asset, *party, Part::Command, 0)).into()
        }
        Intent::Command(Command::Settle { terms }) => {
            (0..).zip(&terms.legs).flat_map(|(index, leg)| ends(leg, Part::Command, index)).collect()
        }
        Intent::Movements(Movements { inputs, outputs, terms, .. }) => {
            let inputs = (0..).zip(inputs).filter_map(|(index, input)| holder(&input.contract, Part::Input, index));
            let outputs = (0..).zip(outputs).filter_map(|(index, output)| holder(output, Part::Output, index));
            let terms = (0..).zip(terms).filter(|(_, entry)| entry.action != TermsAction::Reject);
            let has_output = |asset| outputs.clone().any(|(it, ..)| it == asset);
            let legs = terms.flat_map(|(index, it)| {
                let legs = it.terms.legs.iter().filter(|leg| it.action == TermsAction::Settle || has_output(leg.asset));
                legs.flat_map(move |leg| ends(leg, Part::Terms, index))
            });
            inputs.chain(outputs.clone()).chain(legs).collect()
        }
    }
}

fn only_refunds(movements: &Movements, asset: &AssetType) -> bool {
    let is_moved = |contract: &Contract| contract.value().is_some_and(|(it, _)| it == *asset);
    let mut outputs: Vec<&Contract> = movements.outputs.iter().filter(|it| is_moved(it)).collect();
    let are_refunded = movements.inputs.iter().filter(|input| is_moved(&input.contract)).all(|input| {
        let is_equal = |it: &&Contract| (it.holder(), it.value()) == (input.contract.holder(), input.contract.value());
        let refund = outputs.iter().position(is_equal).map(|index| outputs.remove(index));
        refund.is_some() && !matches!(input.unlock, Unlock::Owner | Unlock::Settle)
    });
    let open_terms = movements.terms.iter().filter(|entry| entry.action != TermsAction::Reject);
    are_refunded && outputs.is_empty() && open_terms.flat_map(|it| &it.terms.legs).all(|leg| leg.asset != *asset)
}
