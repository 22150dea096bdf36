//! Loads the prover's signing key, and creates the key at the prover's first start.

use ledger::signature::SigningKey;
use prover::attester::is_initialised_prover_directory;
use service::KeyFile;
use service::lost_state::StateInventory;

use super::settings::ProverConfig;

/// The name under which the data directory records that the prover's key was created. This record lets the prover
/// detect a lost key, even if the key file's whole volume is lost.
const KEY_INVENTORY_ENTRY: &str = "prover key";

pub(super) fn load_or_create_prover_key(config: &ProverConfig) -> anyhow::Result<SigningKey> {
    let inventory = StateInventory::in_directory(&config.data_dir);
    let file = KeyFile {
        path: &config.key_file,
        accept_lost_flag_value: config.accepted_state_losses.as_deref(),
        loss_consequence: "The prover will generate a new key, which you must register with `seriatim admin add-prover`",
    };
    // Create a key only if the prover never had one. Older releases did not record key creation, so a data directory
    // that has been used before also counts as evidence of an earlier key.
    let key = file.open(|| {
        Ok(file.is_in_inventory()?
            || inventory.entries()?.contains(KEY_INVENTORY_ENTRY)
            || is_initialised_prover_directory(&config.data_dir))
    })?;
    file.add_to_inventory();
    inventory.record(KEY_INVENTORY_ENTRY)?;
    Ok(key)
}
