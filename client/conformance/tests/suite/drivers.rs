//! Starts the conformance drivers (processes that execute SDK calls in one language), and reuses them between
//! scenarios.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use conformance::DriverProcess;
use tokio::sync::Mutex;
use tokio::time::timeout;

use crate::runner::STEP_TIMEOUT;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Language {
    Rust,
    Python,
    PythonAsyncio,
}

impl Language {
    pub(crate) fn spawn(self) -> Result<DriverProcess> {
        let rust_driver = Path::new(env!("CARGO_BIN_EXE_conformance_driver"));
        let command = match self {
            Self::Rust => Command::new(rust_driver),
            Self::Python | Self::PythonAsyncio => {
                let package = rust_driver.with_file_name("../python");
                ensure!(package.exists(), "the Python package is not built: run client/python/develop");
                let mut python = Command::new("python3");
                python.arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("../python/tests/driver.py"));
                python.args((self == Self::PythonAsyncio).then_some("--asyncio")).env("PYTHONPATH", package);
                python
            }
        };
        DriverProcess::spawn(command).with_context(|| format!("cannot start the {self:?} driver"))
    }
}

/// A pool of idle SDK driver processes. They are reused because starting a Python interpreter takes longer than most
/// scenarios.
#[derive(Default)]
pub(crate) struct DriverPool(Mutex<Vec<(Language, DriverProcess)>>);

impl DriverPool {
    pub(crate) async fn take(&self, language: Language) -> Result<DriverProcess> {
        let mut idle = self.0.lock().await;
        match idle.iter().position(|(idle, _)| *idle == language) {
            Some(index) => Ok(idle.swap_remove(index).1),
            None => language.spawn(),
        }
    }

    pub(crate) async fn put(&self, language: Language, driver: DriverProcess) {
        self.0.lock().await.push((language, driver));
    }

    /// Checks that every driver exits cleanly at the end of its input.
    pub(crate) async fn finish(&self) -> Result<()> {
        for (language, driver) in self.0.lock().await.drain(..) {
            let status = timeout(STEP_TIMEOUT, driver.finish()).await.context("a driver does not exit")??;
            ensure!(status.success(), "the {language:?} driver ended with {status}");
        }
        Ok(())
    }
}
