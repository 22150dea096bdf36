//! A second copy of the settings, so that losing or rolling back one file never switches approvals off.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use injected_bugs::{InjectedBug, is_injected};

use crate::base::disk::DeskDisk;
use crate::base::error::DeskFault;
use crate::settle::settings::SettlementRules;

const FILE_NAME: &str = "settings.copy";

/// The file with the copy of the settings. Its single line holds the encoded settings and their hash, in hexadecimal.
#[derive(Debug, Clone)]
pub(super) struct SettingsCopy {
    disk: Arc<dyn DeskDisk>,
    path: PathBuf,
}

impl SettingsCopy {
    pub(super) fn new(disk: &Arc<dyn DeskDisk>, directory: &Path) -> Self {
        Self { disk: Arc::clone(disk), path: directory.join(FILE_NAME) }
    }

    /// Writes the encoded settings to the copy. Blocks on disk I/O.
    pub(super) fn write(&self, settings: &[u8]) -> io::Result<()> {
        if is_injected(InjectedBug::DeskSettingsNotBackedUp) {
            return Ok(());
        }
        self.disk.write_text(&self.path, &format!("{} {}\n", hex::encode(settings), blake3::hash(settings)))
    }

    /// Compares the settings in the copy file with those from the database (`stored`), and returns the newer version.
    /// Repairs the copy file if necessary.
    pub(super) fn reconcile(&self, stored: Option<SettlementRules>) -> Result<Option<SettlementRules>, DeskFault> {
        match (self.read(), stored) {
            (Ok(Some(copy)), stored)
                if stored.as_ref().is_none_or(|stored| stored.revision < copy.revision || *stored == copy) =>
            {
                Ok(Some(copy))
            }
            (_, Some(stored)) => {
                self.write(&stored.encode()).map(|()| Some(stored)).map_err(|fault| DeskFault::file(&self.path, fault))
            }
            (Ok(_), None) => Ok(None),
            (Err(fault), None) => {
                let remedy = "Restore it from a backup, or delete it and set the approval thresholds again";
                Err(DeskFault::file(&self.path, format!("{fault}, and it is the only copy of the settings. {remedy}")))
            }
        }
    }

    fn read(&self) -> Result<Option<SettlementRules>, String> {
        let text = match self.disk.read_text(&self.path) {
            Err(absent) if absent.kind() == ErrorKind::NotFound => return Ok(None),
            text => text.map_err(|fault| fault.to_string())?,
        };
        let (digits, hash) = text.trim().split_once(' ').unwrap_or_default();
        let bytes = hex::decode(digits).ok().filter(|bytes| blake3::hash(bytes).to_string() == hash);
        SettlementRules::decode(&bytes.ok_or("it is corrupt")?).map(Some)
    }
}
