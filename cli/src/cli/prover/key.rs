//! The prover's signing key, which is created only at its first start.

use ledger::signature::SigningKey;
use prover::attester::is_used_directory;
use service::KeyFile;
use service::lost_state::Inventory;

use super::settings::ProverConfig;

/// The inventory entry that records that the prover's key was created. It is stored in the data directory, because the
/// key file's whole volume may be lost.
const KEY_INVENTORY_ENTRY: &str = "prover key";

pub(super) fn prover_key(config: &ProverConfig) -> anyhow::Result<SigningKey> {
    let inventory = Inventory::in_directory(&config.data_dir);
    let file = KeyFile {
        path: &config.key_file,
        accept_lost: config.accept_lost.as_deref(),
        consequence: "The prover will generate a new key, which you must register with `seriatim admin add-prover`",
    };
    // Earlier releases wrote no inventory, so a used data directory also shows that a key existed.
    let key = file.open(|| {
        Ok(file.is_recorded()?
            || inventory.entries()?.contains(KEY_INVENTORY_ENTRY)
            || is_used_directory(&config.data_dir))
    })?;
    file.record();
    inventory.record(KEY_INVENTORY_ENTRY)?;
    Ok(key)
}
