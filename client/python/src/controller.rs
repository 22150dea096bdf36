//! The Python binding of [`settle::Controller`].

use std::sync::Arc;

use client::settle;
use pyo3::prelude::*;

use crate::call::Call;
use crate::connection::Connection;
use crate::failure::BindingResult;
use crate::runtime::ProcessBound;
use crate::values::Party;

#[pyclass(frozen, module = "seriatim._native")]
pub(crate) struct Controller(ProcessBound<(Arc<Connection>, settle::Controller)>);

/// Returns whether an issuer has an allow list and can force transfers, or `None` if it has no controls.
#[pyfunction]
pub(crate) fn issuer_powers(issuer: &Party) -> Option<(bool, bool)> {
    settle::Powers::of(&issuer.0).map(|powers| (powers.has_allow_list, powers.can_force))
}

impl Controller {
    pub(crate) fn new(connection: Arc<Connection>, controller: settle::Controller) -> Self {
        Self(ProcessBound::new((connection, controller)))
    }

    pub(crate) fn sdk_controller(&self) -> BindingResult<settle::Controller> {
        Ok(self.0.get()?.1.clone())
    }
}

#[pymethods]
impl Controller {
    fn party(&self) -> BindingResult<String> {
        Ok(self.sdk_controller()?.party().to_string())
    }

    fn set_frozen(&self, holders: Vec<Bound<'_, Party>>, is_set: bool) -> BindingResult<Call> {
        let (controller, holders) = (self.sdk_controller()?, Vec::from_iter(holders.iter().map(|it| it.get().0)));
        Ok(Call::uncancellable(async move {
            Ok(if is_set { controller.freeze(&holders).await } else { controller.unfreeze(&holders).await }?)
        }))
    }

    fn set_allowed(&self, holders: Vec<Bound<'_, Party>>, is_set: bool) -> BindingResult<Call> {
        let (controller, holders) = (self.sdk_controller()?, Vec::from_iter(holders.iter().map(|it| it.get().0)));
        Ok(Call::uncancellable(async move {
            Ok(if is_set { controller.allow(&holders).await } else { controller.disallow(&holders).await }?)
        }))
    }

    fn set_paused(&self, asset: String, is_set: bool) -> BindingResult<Call> {
        let (connection, controller) = self.0.get()?.clone();
        Ok(Call::uncancellable(async move {
            let asset = connection.fetch_asset(&asset).await?;
            Ok(if is_set { controller.pause(&asset).await } else { controller.resume(&asset).await }?)
        }))
    }

    fn frozen(&self) -> BindingResult<Call> {
        let controller = self.sdk_controller()?;
        Ok(Call::cancellable(async move {
            Ok(Vec::from_iter(controller.frozen().await?.iter().map(ToString::to_string)))
        }))
    }

    fn allowed(&self) -> BindingResult<Call> {
        let controller = self.sdk_controller()?;
        Ok(Call::cancellable(async move {
            Ok(Vec::from_iter(controller.allowed().await?.iter().map(ToString::to_string)))
        }))
    }
}
