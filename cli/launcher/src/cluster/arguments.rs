//! Assigns the addresses and builds the command line of each process of a local cluster.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::time::SystemTime;

use client::Key;
use ledger::Party;
use seams::OsEntropy;
use seams::saturating;
use tls::Role;

use super::LocalCluster;
use crate::fault::{LocalClusterFault, io_fault};
use crate::options::{ExtraArguments, LocalClusterOptions};
use crate::ports::default_ports;
use crate::process::LocalProcess;

impl LocalCluster {
    /// Determines the processes to run and their addresses. Returns the validators' keys.
    pub(super) fn configure_processes(
        &mut self,
        options: &LocalClusterOptions,
        extra: &ExtraArguments,
    ) -> Result<Vec<Party>, LocalClusterFault> {
        let LocalClusterOptions { node_count: nodes, validator_count: validators, prover_count: provers, .. } = options;
        let defaults = if options.prefers_default_ports { default_ports(options) } else { None };
        let ports = match defaults.filter(|defaults| self.ports.try_reserve(defaults)) {
            Some(defaults) => {
                // Also reserve the desk's default port, so that the default web UI address and the default node
                // addresses always belong to the same local cluster.
                self.ports.try_reserve(&[super::desk::DEFAULT_PORT]);
                defaults
            }
            None => {
                (0..2 * nodes + 2 * validators + provers).map(|_| self.ports.reserve_any()).collect::<Result<_, _>>()?
            }
        };
        let (node_ports, others) = ports.split_at(2 * nodes);
        let (validator_ports, prover_ports) = others.split_at(2 * validators);
        self.configure_nodes(options, node_ports, &extra.for_nodes)?;
        let keys = self.configure_validators(options, validator_ports, &extra.for_validators)?;
        self.configure_provers(options, prover_ports)?;
        Ok(keys)
    }

    /// Issues a certificate for a process, and returns the process's TLS flags. Returns no flags if the cluster does
    /// not use TLS.
    pub(super) fn tls_arguments(&self, role: Role, name: &str) -> Result<Vec<String>, LocalClusterFault> {
        self.certificates.as_ref().map_or(Ok(Vec::new()), |certificates| certificates.issue_for_process(role, name))
    }

    /// Returns the listen address of a process that advertises `port`. If a wide-area network is emulated, the
    /// emulating proxy listens on `port`, and the process listens on another port.
    fn listen_address(&mut self, port: u16, position: usize) -> Result<String, LocalClusterFault> {
        let advertised_address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        let Some(relay) = &mut self.wan_relay else { return Ok(advertised_address.to_string()) };
        let internal_address = SocketAddr::from((Ipv4Addr::LOCALHOST, self.ports.reserve_any()?));
        relay.start_forwarding(advertised_address, internal_address, position).map_err(io_fault("starting a relay"))?;
        Ok(internal_address.to_string())
    }

    fn configure_nodes(
        &mut self,
        options: &LocalClusterOptions,
        ports: &[u16],
        extra: &[String],
    ) -> Result<(), LocalClusterFault> {
        let address = |port: u16| format!("127.0.0.1:{port}");
        let members: Vec<String> =
            ports.chunks(2).enumerate().map(|(index, ports)| format!("{}={}", index + 1, address(ports[0]))).collect();
        for (index, ports) in ports.chunks(2).enumerate() {
            let node_id = index + 1;
            let (grpc, http) = (address(ports[0]), address(ports[1]));
            let data = self.directory.join(format!("node-{node_id}"));
            let mut arguments = vec!["node".to_owned(), "--attached".to_owned(), "--initialize".to_owned()];
            for (flag, value) in [
                ("--cluster", options.ledger_name.clone()),
                ("--id", node_id.to_string()),
                // A development ledger may have been stopped for months, so accept the clock jump.
                ("--accept-clock", today()),
                ("--data-dir", data.display().to_string()),
                ("--listen", self.listen_address(ports[0], index)?),
                ("--http-listen", http.clone()),
                ("--members", members.join(",")),
            ] {
                arguments.extend([flag.to_owned(), value]);
            }
            arguments.extend(extra.iter().cloned());
            let name = format!("node-{node_id}");
            arguments.extend(self.tls_arguments(Role::Node(saturating::to_u64(node_id)), &name)?);
            self.nodes.push(self.new_process(name, arguments, grpc, http));
        }
        Ok(())
    }

    fn configure_validators(
        &mut self,
        options: &LocalClusterOptions,
        ports: &[u16],
        extra: &[String],
    ) -> Result<Vec<Party>, LocalClusterFault> {
        let nodes: Vec<String> = self.nodes.iter().map(|node| node.address.clone()).collect();
        let mut keys = Vec::new();
        for (index, ports) in ports.chunks(2).enumerate() {
            let number = index + 1;
            let (grpc, http) = (format!("127.0.0.1:{}", ports[0]), format!("127.0.0.1:{}", ports[1]));
            let key_file = self.directory.join(format!("validator-{number}.key"));
            keys.push(load_or_create_key(&key_file)?);
            let mut arguments = vec!["validator".to_owned(), "--attached".to_owned()];
            for (flag, value) in [
                ("--cluster", options.ledger_name.clone()),
                ("--key-file", key_file.display().to_string()),
                ("--advertise", grpc.clone()),
                ("--listen", self.listen_address(ports[0], index)?),
                ("--http-listen", http.clone()),
                ("--nodes", nodes.join(",")),
            ] {
                arguments.extend([flag.to_owned(), value]);
            }
            arguments.extend(extra.iter().cloned());
            let name = format!("validator-{number}");
            arguments.extend(self.tls_arguments(Role::Validator, &name)?);
            self.validators.push(self.new_process(name, arguments, grpc, http));
        }
        Ok(keys)
    }

    fn configure_provers(&mut self, options: &LocalClusterOptions, ports: &[u16]) -> Result<(), LocalClusterFault> {
        let nodes: Vec<String> = self.nodes.iter().map(|node| node.address.clone()).collect();
        for (number, port) in (1..).zip(ports) {
            let http = format!("127.0.0.1:{port}");
            let name = format!("prover-{number}");
            let data = self.directory.join(&name);
            std::fs::create_dir_all(&data).map_err(io_fault("creating a prover's directory"))?;
            let key_file = data.join("prover.key");
            self.prover_keys.push(load_or_create_key(&key_file)?);
            let mut arguments = vec!["prover".to_owned(), "--attached".to_owned()];
            for (flag, value) in [
                ("--cluster", options.ledger_name.clone()),
                ("--key-file", key_file.display().to_string()),
                ("--data-dir", data.display().to_string()),
                ("--http-listen", http.clone()),
                ("--nodes", nodes.join(",")),
            ] {
                arguments.extend([flag.to_owned(), value]);
            }
            arguments.extend(self.tls_arguments(Role::Prover, &name)?);
            self.provers.push(self.new_process(name, arguments, http.clone(), http));
        }
        Ok(())
    }

    pub(super) fn new_process(
        &self,
        name: String,
        arguments: Vec<String>,
        address: String,
        http_address: String,
    ) -> LocalProcess {
        let log = self.directory.join(format!("{name}.log"));
        LocalProcess { name, arguments, log_path: log, address, http_address, child: None }
    }
}

/// Returns today's UTC date in the format that `--accept-clock` expects.
fn today() -> String {
    humantime::format_rfc3339_seconds(SystemTime::now())
        .to_string()
        .chars()
        .take_while(|letter| *letter != 'T')
        .collect()
}

/// Loads the private key in `file`, generating the file if it does not exist, and returns the public key.
pub(super) fn load_or_create_key(file: &Path) -> Result<Party, LocalClusterFault> {
    let key = if file.exists() {
        Key::load(file)?
    } else {
        let key = Key::generate(&OsEntropy);
        key.save(file)?;
        key
    };
    Ok(key.party())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::path::PathBuf;

    use super::*;

    #[test]
    fn no_two_processes_share_a_port() {
        let directory = tempfile::tempdir().expect("a directory");
        let options = LocalClusterOptions {
            node_count: 5,
            validator_count: 16,
            prover_count: 4,
            ledger_name: "ports".to_owned(),
            prefers_default_ports: false,
            directory: None,
            uses_tls: false,
        };
        // Repeat often enough to produce a duplicate port if ports were reserved one at a time.
        for _ in 0..150 {
            let mut cluster = LocalCluster::empty(directory.path().to_owned(), false, PathBuf::new());
            cluster.configure_processes(&options, &ExtraArguments::default()).expect("there are free ports");
            let processes = || cluster.nodes.iter().chain(&cluster.validators).chain(&cluster.provers);
            let addresses: BTreeSet<&String> =
                processes().flat_map(|process| [&process.address, &process.http_address]).collect();
            // Each node and validator has two addresses, and each prover has one.
            assert_eq!(addresses.len(), 2 * 5 + 2 * 16 + 4);
        }
    }
}
