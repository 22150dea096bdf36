//! Tests real processes against disk failures, interrupted backups, and malicious or killed clients.

use test_cluster::clients;

mod killed_clients;
mod killed_desks;
mod process;
mod pruned_desks;
mod rotated_desks;
mod site;

mod backups;
pub(crate) mod disks;
mod health;
mod hostile;
mod lost_provers;
mod lost_state;
mod host_names;
mod other_ledgers;
mod proxies;
mod resources;
