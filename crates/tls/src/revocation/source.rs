//! Keeps a process's revocation lists current, from its configured file and from its own copy of the last good lists.
//!
//! Invariant: a list in use is replaced only by a newer list of the same CA, or dropped with that CA. An expired list
//! stays in use.

use std::path::PathBuf;
use std::time::SystemTime;

use rustls::pki_types::CertificateDer;

use super::{RevocationLists, read_list_file};

/// The name of a process's copy of its lists.
const COPY_FILE: &str = "last-good.crl";

/// The configured file of revocation lists, and the process's copy.
#[derive(Debug)]
pub(crate) struct ListSource {
    file: PathBuf,
    copy: Option<PathBuf>,
    /// The inputs of the latest reload that needs no repeat.
    loaded: Option<Inputs>,
    /// Why the configured file is not in use, or the copy is not current.
    problem: Option<String>,
}

#[derive(Debug, PartialEq)]
struct Inputs {
    file: Result<Vec<u8>, String>,
    copy: Vec<u8>,
    authorities: Vec<CertificateDer<'static>>,
}

impl ListSource {
    pub(crate) fn new(file: PathBuf, copy_directory: Option<PathBuf>) -> Self {
        Self { file, copy: copy_directory.map(|directory| directory.join(COPY_FILE)), loaded: None, problem: None }
    }

    /// Returns the lists to use instead of `active`, unless no file has changed. Blocks on file I/O.
    pub(crate) fn reload(
        &mut self,
        active: &RevocationLists,
        authorities: &[CertificateDer<'static>],
    ) -> Option<RevocationLists> {
        let mut inputs = Inputs {
            file: read_list_file(&self.file).map_err(|error| format!("cannot be read ({error})")),
            copy: self.copy.iter().flat_map(|copy| read_list_file(copy).unwrap_or_default()).collect(),
            authorities: authorities.to_vec(),
        };
        if self.loaded.as_ref() == Some(&inputs) {
            return None;
        }
        let parse = |bytes: &[u8]| RevocationLists::parse(bytes, authorities);
        let (mut lists, _) = parse(active.to_pem().as_bytes());
        lists.merge(&parse(&inputs.copy).0);
        let (configured, reason) =
            inputs.file.as_deref().map_or_else(|it| (RevocationLists::default(), Some(it.clone())), parse);
        let outdated =
            (!lists.merge(&configured)).then(|| "is older than the list that this process has used".to_owned());
        self.problem =
            reason.or(outdated).map(|reason| format!("the revocation list {} {reason}", self.file.display()));

        let text = lists.to_pem().into_bytes();
        if let Some(copy) = self.copy.as_ref().filter(|_| !text.is_empty() && text != inputs.copy) {
            let directory = copy.parent().map_or(Ok(()), std::fs::create_dir_all);
            if let Err(error) = directory.and_then(|()| seams::files::replace(copy, &text)) {
                self.problem
                    .get_or_insert(format!("the revocation list cannot be copied to {} ({error})", copy.display()));
                self.loaded = None;
                return Some(lists);
            }
            inputs.copy = text;
        }
        self.loaded = Some(inputs);
        Some(lists)
    }

    pub(crate) fn problem(&self) -> Option<String> {
        self.problem.clone()
    }
}

/// The revocation lists that a process uses.
#[derive(Debug, Clone)]
pub struct RevocationStatus {
    /// The lists in use.
    pub lists: RevocationLists,
    /// Why the last good lists are in use instead of current ones.
    pub problem: Option<String>,
    /// Whether the process's own certificate is revoked.
    pub is_own_certificate_revoked: bool,
}

impl RevocationStatus {
    pub(crate) fn new(lists: RevocationLists, problem: Option<String>, own_chain: &[CertificateDer<'_>]) -> Self {
        let expiry = lists.next_update().filter(|time| *time < SystemTime::now());
        let expired = |time| format!("the revocation list expired at {}", humantime::format_rfc3339_seconds(time));
        Self { problem: problem.or(expiry.map(expired)), is_own_certificate_revoked: lists.revokes(own_chain), lists }
    }
}
