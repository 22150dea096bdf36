//! The `manifest.json` file, which describes a backup for both operators and tools.

use borsh::BorshDeserialize;
use bytes::Bytes;
use ledger::identifier::canonical_bytes;
use ledger::{ClusterId, Head};
use proto::wire;
use sequencer::{AppliedPosition, EntryId};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use storage::{FileEntry, Manifest};

use super::BackupFault;

const MANIFEST_FORMAT: &str = "seriatim-backup 2";

/// Where and when a backup was taken.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BackupOrigin {
    /// The id of the node that sent the backup.
    pub node: u64,
    /// The node's Raft role when the backup was taken.
    pub role: String,
    /// When the backup was complete, by the clock of the machine that wrote it (RFC 3339).
    pub taken_at: String,
}

/// A backup's validated metadata: the ledger name, origin, head, Raft position and list of files.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackupManifest {
    cluster_name: String,
    origin: BackupOrigin,
    head: Head,
    applied_position: AppliedPosition,
    snapshot_manifest: Manifest,
}

/// The manifest fields that are parsed. All other fields are informational and can be derived from these.
#[derive(Debug, Deserialize)]
struct ManifestJson {
    cluster: String,
    origin: BackupOrigin,
    /// The head's canonical bytes, in hexadecimal.
    head_bytes: String,
    /// The snapshot's position in the log, as the node encoded it, in hexadecimal.
    label: String,
    files: Vec<FileEntryJson>,
}

#[derive(Debug, Deserialize)]
struct FileEntryJson {
    name: String,
    bytes: u64,
    blake3: String,
}

fn corrupt_manifest_fault(detail: impl Into<String>) -> BackupFault {
    BackupFault::ManifestDamaged { detail: detail.into() }
}

impl BackupManifest {
    /// Creates a manifest, and checks that its fields are consistent.
    ///
    /// # Errors
    /// Returns [`BackupFault::ManifestDamaged`] if the manifest's fields contradict each other.
    pub fn new(cluster: String, origin: BackupOrigin, head: Head, snapshot: Manifest) -> Result<Self, BackupFault> {
        if head.cluster != ClusterId::of_name(&cluster) {
            return Err(corrupt_manifest_fault(format!("its head does not belong to ledger \"{cluster}\"")));
        }
        let position = AppliedPosition::decode(snapshot.label())
            .ok_or_else(|| corrupt_manifest_fault("its log position cannot be read"))?;
        Ok(Self { cluster_name: cluster, origin, head, applied_position: position, snapshot_manifest: snapshot })
    }

    /// Builds the manifest from the first message of a node's backup stream.
    ///
    /// # Errors
    /// Fails if the message cannot be decoded or its parts contradict each other.
    pub fn from_begin_message(begin: wire::BackupBegin, taken_at: String) -> Result<Self, BackupFault> {
        let wire::BackupBegin { cluster, node, role, head, manifest, .. } = begin;
        let head =
            Head::try_from_slice(&head).map_err(|_malformed| corrupt_manifest_fault("its head cannot be read"))?;
        let snapshot = Manifest::decode(&manifest)
            .ok_or_else(|| corrupt_manifest_fault("the snapshot's manifest cannot be read"))?;
        Self::new(cluster, BackupOrigin { node, role, taken_at }, head, snapshot)
    }

    /// The ledger's name.
    pub fn cluster_name(&self) -> &str {
        &self.cluster_name
    }

    /// Where and when the backup was taken.
    pub const fn origin(&self) -> &BackupOrigin {
        &self.origin
    }

    /// The newest head in the backup.
    pub const fn head(&self) -> &Head {
        &self.head
    }

    /// The last log entry that the backup reflects, and the members at that point.
    pub const fn applied_position(&self) -> &AppliedPosition {
        &self.applied_position
    }

    /// Returns the manifest of the snapshot's files.
    pub const fn snapshot_manifest(&self) -> &Manifest {
        &self.snapshot_manifest
    }

    /// The content of the manifest file.
    pub fn to_json(&self) -> Value {
        let EntryId { term, node, index } = self.applied_position.last_entry;
        let file = |file: &FileEntry| json!({ "name": file.name(), "bytes": file.length(), "blake3": file.hash().to_hex().as_str() });
        json!({
            "format": MANIFEST_FORMAT,
            "cluster": self.cluster_name,
            "origin": self.origin,
            "head": json::head(&self.head),
            "head_bytes": hex::encode(canonical_bytes(&self.head)),
            "position": { "index": index, "term": term, "leader": node },
            "label": hex::encode(self.snapshot_manifest.label()),
            "bytes": self.snapshot_manifest.total_bytes(),
            "files": self.snapshot_manifest.files().iter().map(file).collect::<Vec<_>>(),
            "snapshot_digest": self.snapshot_manifest.digest().to_hex().as_str(),
        })
    }

    /// Reads the content of a manifest file.
    ///
    /// # Errors
    /// Fails if the content differs in any way from what [`Self::to_json`] writes.
    pub fn read(content: &[u8]) -> Result<Self, BackupFault> {
        let value: Value =
            serde_json::from_slice(content).map_err(|fault| corrupt_manifest_fault(fault.to_string()))?;
        let format = value.get("format").and_then(Value::as_str).unwrap_or_default();
        if format != MANIFEST_FORMAT {
            return Err(BackupFault::FormatUnknown { declared_format: format.to_owned() });
        }
        let fields: ManifestJson =
            serde_json::from_value(value.clone()).map_err(|fault| corrupt_manifest_fault(fault.to_string()))?;
        let head = decode_hex("head_bytes", &fields.head_bytes)?;
        let head = Head::try_from_slice(&head)
            .map_err(|_malformed| corrupt_manifest_fault("its head_bytes are not a head"))?;
        let files = fields.files.into_iter().map(parse_file_entry).collect::<Result<Vec<_>, _>>()?;
        let label: Bytes = decode_hex("label", &fields.label)?.into();
        let snapshot = Manifest::new(label, files).ok_or_else(|| corrupt_manifest_fault("a file is listed twice"))?;
        let manifest = Self::new(fields.cluster, fields.origin, head, snapshot)?;
        // Re-encode the manifest and compare, to detect missing or extra fields and incorrect informational fields.
        if manifest.to_json() != value {
            return Err(corrupt_manifest_fault("its parts contradict one another"));
        }
        Ok(manifest)
    }
}

fn decode_hex(field: &str, text: &str) -> Result<Vec<u8>, BackupFault> {
    hex::decode(text).map_err(|fault| corrupt_manifest_fault(format!("{field}: {fault}")))
}

fn parse_file_entry(FileEntryJson { name, bytes, blake3 }: FileEntryJson) -> Result<FileEntry, BackupFault> {
    let hash = decode_hex("blake3", &blake3)?;
    let hash = <[u8; 32]>::try_from(hash)
        .map_err(|_length| corrupt_manifest_fault(format!("the hash of {name} is invalid")))?;
    FileEntry::new(&*name, bytes, hash.into())
        .ok_or_else(|| corrupt_manifest_fault(format!("\"{name}\" is not a file name")))
}
