//! Linearizable reads of the holders of assets with issuer controls, and of their controllers' lists.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use ledger::books::AssetBalance;
use ledger::controls::{Control, ControlledIssuer, Flag, HolderRows, HoldersPage, Restriction};
use ledger::view::LiveOutput;
use ledger::{AssetType, Head, Party};
use proto::convert::{self, HolderStatus, issuer_of_listed_asset};
use proto::{Problem, wire};
use seams::compiled_once;

use super::read_credentials::CredentialSelection;
use super::reconciliation::with_upgrade_hint;
use super::{Client, invalid_response};
use crate::connection::api::LedgerApi;

#[doc(hidden)]
impl Client {
    /// Returns every holder of a controlled asset with its balance and restriction, all as of the returned head.
    ///
    /// # Errors
    /// If the asset has no controls, the client may not list its holders, or no node responds.
    #[compiled_once]
    pub async fn holders(
        &self,
        asset: &AssetType,
    ) -> Result<(BTreeMap<Party, (AssetBalance, Option<Restriction>)>, Head), Problem> {
        let (issuer, (rows, head)) = (issuer_of_listed_asset(asset)?, self.all_holder_rows(asset, None).await?);
        let mut flags = BTreeSet::new();
        for list in [
            issuer.list(Control::Frozen),
            issuer.list(Control::Allowed),
            issuer.flag(Control::Paused(asset.symbol)).asset,
        ] {
            let owners = self.all_holder_rows(&list, Some(head.batch)).await?.0.into_keys();
            flags.extend(owners.map(|owner| Flag { asset: list, owner }));
        }
        let restriction = |holder| Restriction::of(asset, &holder, |flag| flags.contains(flag));
        Ok((rows.into_iter().map(|(holder, balance)| (holder, (balance, restriction(holder)))).collect(), head))
    }

    /// Returns the parties that have the control `kind`, such as [`Control::Frozen`].
    ///
    /// # Errors
    /// If the client may not read the controller's lists, or no node responds.
    #[compiled_once]
    pub async fn control_list(
        &self,
        issuer: ControlledIssuer,
        kind: fn(Party) -> Control,
    ) -> Result<BTreeSet<Party>, Problem> {
        let owners = self.all_holder_rows(&issuer.list(kind), None).await?.0.into_keys();
        Ok(owners.filter(|owner| *owner != issuer.party()).collect())
    }

    /// Returns why `holder` cannot move `asset` now, if it cannot. An asset without controls needs no request.
    ///
    /// # Errors
    /// If the client may not read for the holder, or no node responds.
    #[compiled_once]
    pub async fn restriction(&self, asset: &AssetType, holder: Party) -> Result<Option<Restriction>, Problem> {
        match ControlledIssuer::of_asset(asset) {
            Some(_) => Ok(self.holder_page(asset, holder, Bytes::new(), 0).await?.restriction),
            None => Ok(None),
        }
    }

    /// Returns whether a control is in force.
    ///
    /// # Errors
    /// If the client may not read the controller's lists, or no node responds.
    #[compiled_once]
    pub async fn has_control(&self, issuer: ControlledIssuer, control: Control) -> Result<bool, Problem> {
        let flag = issuer.flag(control);
        Ok(self.outputs_of_holder(&flag.asset, flag.owner).await?.iter().any(|it| it.contract == flag.grant()))
    }

    /// Returns a holder's outputs in a controlled asset or a list. Outputs that change during the read may be missing.
    pub(crate) async fn outputs_of_holder(&self, asset: &AssetType, holder: Party) -> Result<Vec<LiveOutput>, Problem> {
        let (mut outputs, mut next) = (Vec::new(), Some(Bytes::new()));
        while let Some(after) = next {
            let page = self.holder_page(asset, holder, after, u32::MAX).await?.holdings;
            outputs.extend(page.outputs.into_iter().filter(|output| output.contract.holder() == holder));
            next = page.next;
        }
        Ok(outputs)
    }

    async fn holder_page(
        &self,
        asset: &AssetType,
        holder: Party,
        after: Bytes,
        limit: u32,
    ) -> Result<HolderStatus, Problem> {
        let issuer = issuer_of_listed_asset(asset)?;
        let (reader, after) = (&self.reading_as([holder, issuer.party(), issuer.controller()]), &after);
        let attempt = |node: Arc<dyn LedgerApi>| async move {
            let request = wire::GetHolderRequest {
                asset: Some(convert::asset_to_wire(asset)),
                holder: Bytes::copy_from_slice(holder.as_bytes()),
                after: after.clone(),
                limit,
                passes: reader.encoded_credentials(CredentialSelection::All).await?,
            };
            HolderStatus::try_from(&node.get_holder(request).await?).map_err(|fault| invalid_response(&fault))
        };
        reader.call_and_observe_head(attempt, |status| &status.holdings.head).await.map_err(with_upgrade_hint)
    }

    async fn all_holder_rows(&self, asset: &AssetType, batch: Option<u64>) -> Result<(HolderRows, Head), Problem> {
        let mut list = self.holders_page(asset, batch, None).await?;
        while list.next.is_some() {
            let page = self.holders_page(asset, Some(list.head.batch), list.next).await?;
            list.rows.extend(page.rows);
            list.next = page.next;
        }
        Ok((list.rows, list.head))
    }

    async fn holders_page(
        &self,
        asset: &AssetType,
        batch: Option<u64>,
        after: Option<Party>,
    ) -> Result<HoldersPage, Problem> {
        let issuer = issuer_of_listed_asset(asset)?;
        let reader = &self.reading_as([issuer.party(), issuer.controller()]);
        let attempt = |node: Arc<dyn LedgerApi>| async move {
            let request = wire::ListHoldersRequest {
                asset: Some(convert::asset_to_wire(asset)),
                after: after.map(|party| Bytes::copy_from_slice(party.as_bytes())).unwrap_or_default(),
                batch,
                limit: 0,
                passes: reader.encoded_credentials(CredentialSelection::All).await?,
            };
            HoldersPage::try_from(&node.list_holders(request).await?).map_err(|fault| invalid_response(&fault))
        };
        reader.call(attempt).await.map_err(with_upgrade_hint)
    }
}
