//! The role of a certificate's owner, which is encoded as a URI in the certificate's subject alternative names.

use std::fmt;
use std::str::FromStr;

use rustls::pki_types::CertificateDer;
use webpki::EndEntityCert;

/// The role of a process or a person in the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Role {
    /// A cluster node, identified by its node id.
    Node(u64),
    /// A validator, which checks bundles and signs validator certificates for them.
    Validator,
    /// A prover, which reads the evidence for each batch and submits attestations.
    Prover,
    /// A person who inspects and administers the cluster.
    Operator,
    /// A program or person that submits transactions and reads the ledger.
    Client,
    /// A desk, which serves a JSON API to a firm's own systems. Nodes treat a desk as a client.
    Desk,
    /// An auditor, who has read-only access to all data on a private ledger.
    Auditor,
}

/// The error for a string that is not a valid role.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("\"{0}\" is not a role: use node/NUMBER, validator, prover, desk, auditor, operator or client")]
pub struct RoleSyntax(String);

impl Role {
    /// The prefix of every role's URI.
    pub const URI_PREFIX: &'static str = "seriatim://role/";

    /// The URI that stands for this role in a certificate.
    #[must_use]
    pub fn uri(self) -> String {
        match self {
            Self::Node(node_id) => format!("{}node/{node_id}", Self::URI_PREFIX),
            Self::Validator => format!("{}validator", Self::URI_PREFIX),
            Self::Prover => format!("{}prover", Self::URI_PREFIX),
            Self::Operator => format!("{}operator", Self::URI_PREFIX),
            Self::Client => format!("{}client", Self::URI_PREFIX),
            Self::Auditor => format!("{}auditor", Self::URI_PREFIX),
            Self::Desk => format!("{}desk", Self::URI_PREFIX),
        }
    }

    /// Returns whether this is a node role, with any node id.
    #[must_use]
    pub const fn is_node(self) -> bool {
        matches!(self, Self::Node(_))
    }

    /// Returns whether this role accepts connections, and therefore needs host names in its certificate.
    #[must_use]
    pub const fn serves(self) -> bool {
        matches!(self, Self::Node(_) | Self::Validator | Self::Prover | Self::Desk)
    }

    /// Returns the role in a certificate, or `None` unless the certificate contains exactly one role and that role is
    /// valid. The caller must verify the certificate's signature.
    #[must_use]
    pub fn of_certificate(certificate: &CertificateDer<'_>) -> Option<Self> {
        let certificate = EndEntityCert::try_from(certificate).ok()?;
        let mut role_names = certificate.valid_uri_names().filter_map(|uri| uri.strip_prefix(Self::URI_PREFIX));
        let role = role_names.next()?;
        if role_names.next().is_some() {
            return None;
        }
        role.parse().ok()
    }
}

impl FromStr for Role {
    type Err = RoleSyntax;

    /// Parses the part of the URI after [`Self::URI_PREFIX`].
    fn from_str(text: &str) -> Result<Self, RoleSyntax> {
        let role = match text.split_once('/') {
            Some(("node", name)) => {
                // Also accept a pod name that ends in the node id, because issuers such as cert-manager's CSI driver
                // know only the pod name.
                let is_pod =
                    |pod: &str| pod.starts_with(|first: char| first.is_ascii_lowercase()) && !pod.contains('/');
                let node_id = name.rsplit_once('-').filter(|(pod, _)| is_pod(pod)).map_or(name, |(_, node_id)| node_id);
                node_id.parse().ok().filter(|parsed: &u64| *parsed > 0 && parsed.to_string() == node_id).map(Self::Node)
            }
            None if text == "validator" => Some(Self::Validator),
            None if text == "prover" => Some(Self::Prover),
            None if text == "operator" => Some(Self::Operator),
            None if text == "client" => Some(Self::Client),
            None if text == "auditor" => Some(Self::Auditor),
            None if text == "desk" => Some(Self::Desk),
            Some(_) | None => None,
        };
        role.ok_or_else(|| RoleSyntax(text.to_owned()))
    }
}

impl fmt::Display for Role {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node(node_id) => write!(formatter, "node {node_id}"),
            Self::Validator => formatter.write_str("a validator"),
            Self::Prover => formatter.write_str("a prover"),
            Self::Operator => formatter.write_str("an operator"),
            Self::Client => formatter.write_str("a client"),
            Self::Auditor => formatter.write_str("an auditor"),
            Self::Desk => formatter.write_str("a desk"),
        }
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[test]
    fn only_the_exact_text_of_a_role_is_parsed() {
        for (text, role) in [
            ("node/3", Role::Node(3)),
            ("validator", Role::Validator),
            ("prover", Role::Prover),
            ("operator", Role::Operator),
            ("client", Role::Client),
            ("desk", Role::Desk),
            ("auditor", Role::Auditor),
        ] {
            assert_eq!(text.parse::<Role>().unwrap(), role);
            assert_eq!(role.uri(), format!("seriatim://role/{text}"));
        }
        for text in ["", "node", "node/", "node/0", "node/03", "node/+3", "node/3/", "validator/1", "Client", "admin"] {
            assert!(text.parse::<Role>().is_err(), "{text}");
        }
    }

    #[test]
    fn the_node_id_is_parsed_from_a_pod_name() {
        assert_eq!("node/seriatim-node-12".parse(), Ok(Role::Node(12)));
        for text in ["node/-3", "node/1-3", "node/pod-0", "node/pod-03", "node/pod-", "node/a/pod-3", "node/pod-7f9c"] {
            assert!(text.parse::<Role>().is_err(), "{text}");
        }
    }
}
