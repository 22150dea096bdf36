//! The prover's signing key, which is created only at its first start.

use ledger::signature::SigningKey;
use prover::attester::is_used_directory;
use service::KeyFile;
use service::lost_state::Inventory;

use super::settings::ProverConfig;

/// In the data directory's inventory, because the key file may be on a volume that is lost as a whole.
const KEY_ENTRY: &str = "prover key";

pub(super) fn prover_key(config: &ProverConfig) -> anyhow::Result<SigningKey> {
    let inventory = Inventory::in_directory(&config.data_dir);
    let file = KeyFile {
        path: &config.key_file,
        accept_lost: config.accept_lost.as_deref(),
        consequence: "The prover will generate a new key, which you must register with `seriatim admin add-prover`",
    };
    // earlier versions kept no inventory
    let key = file.open(|| {
        Ok(file.is_recorded()? || inventory.entries()?.contains(KEY_ENTRY) || is_used_directory(&config.data_dir))
    })?;
    file.record();
    inventory.record(KEY_ENTRY)?;
    Ok(key)
}
