//! Implements `KvVolume`, through which a node opens and replaces its tables, for the simulated disk. Each step of a
//! replacement counts as a write, so the disk can fail between any two steps.

use std::sync::Arc;

use storage::{KvStore, KvVolume, SnapshotSource, StorageFault};

use super::SimKvStorage;
use crate::sim::disk::Corruption;

impl KvVolume for SimKvStorage {
    fn open(&self) -> Result<Arc<dyn KvStore>, StorageFault> {
        if self.state().corruption == Some(Corruption::Metadata) {
            return Err(Corruption::Metadata.to_storage_fault(&self.name));
        }
        self.state().staged_replacement = None;
        Ok(self.open_store())
    }

    fn checkpoints(&self) -> Vec<Arc<dyn SnapshotSource>> {
        self.state().snapshots.iter().rev().cloned().map(|stored| -> Arc<dyn SnapshotSource> { stored }).collect()
    }

    fn create_staged_store(&self) -> Result<Arc<dyn KvStore>, StorageFault> {
        self.conditions.check_write(&self.name)?;
        let staged = Self::new(&self.world, &format!("{}/repair", self.name), &self.conditions, None);
        Ok(self.state().staged_replacement.insert(staged).open_store())
    }

    fn promote_staged_store(&self) -> Result<(), StorageFault> {
        self.conditions.check_write(&self.name)?;
        let staged = self.state().staged_replacement.take().expect("only a staged store is promoted");
        // Include the staged store's unsynced rows, because closing a store makes its writes durable.
        let rows = staged.state().visible_rows.clone();
        self.state().replace(rows, None);
        self.world.tally("tables are repaired");
        self.conditions.check_write(&self.name)?;
        self.state().snapshots.clear();
        Ok(())
    }

    fn read_volume_metadata(&self) -> Result<Option<Vec<u8>>, StorageFault> {
        Ok(self.state().integrity_record.clone())
    }

    fn write_volume_metadata(&self, content: &[u8]) -> Result<(), StorageFault> {
        self.conditions.check_write(&self.name)?;
        self.state().integrity_record = Some(content.to_vec());
        Ok(())
    }
}
