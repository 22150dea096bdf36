//! Starts the conformance drivers (processes that execute SDK calls in one language), and reuses them between
//! scenarios.

use std::path::Path;
use std::process::Command;
use std::sync::OnceLock;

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
    /// TypeScript, through a desk.
    Desk,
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
            Self::Desk => {
                let program = rust_driver.with_file_name("seriatim");
                let mut node = Command::new("node");
                node.arg(build_desk_driver(&program)?).arg(program);
                node
            }
        };
        DriverProcess::spawn(command).with_context(|| format!("cannot start the {self:?} driver"))
    }
}

/// Generates a client from the desk's OpenAPI document, and checks the driver against it. Returns the driver's path.
fn build_desk_driver(program: &Path) -> Result<String> {
    static DRIVER: OnceLock<Result<String, String>> = OnceLock::new();
    let build = || {
        let mut run = Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("../../desk/tests/outside/run"));
        let output = run.arg("driver").env("SERIATIM_PROGRAM", program).output().map_err(|fault| fault.to_string())?;
        let text = |bytes| String::from_utf8_lossy(bytes).trim().to_owned();
        if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
    };
    DRIVER.get_or_init(build).clone().map_err(anyhow::Error::msg)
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
