//! The options of a simulation, and the command line that reproduces a run.

use std::collections::BTreeSet;

use crate::sim::bugs::EnvironmentBug;
use crate::sim::fault::SimFault;
use crate::sim::stolen_keys::StolenKey;

/// Default number of steps of a simulation.
pub const DEFAULT_STEPS: u32 = 32;

/// The parameters of a simulation.
#[derive(Debug, Clone)]
pub struct SimulationOptions {
    /// The seed, which determines the whole execution.
    pub seed: u64,
    /// The length of the workload and fault injection phase, in steps of half a second of virtual time.
    pub steps: u32,
    /// Whether the clients are firms that use desks, checked against a model of their settlements.
    pub runs_desks: bool,
    /// Whether to simulate a settlement day, in which desks queue instructions across midnight. Takes precedence over
    /// `runs_desks`.
    pub runs_settlement_day: bool,
    /// Whether to run the bookkeeping workload, in which an application derives balances from events while the SDK, the
    /// wallet and a desk submit transactions.
    pub runs_bookkeeping: bool,
    /// Whether to run the workload of issuer controls, in which a controller restricts holders while they pay.
    pub runs_controls: bool,
    /// Whether to run the archive workload, in which the ledger archives and prunes its history while provers lose
    /// their keys and disks. Takes precedence over all other workloads.
    pub runs_archive: bool,
    /// Whether the final availability check runs under randomly generated link and disk impairments, instead of the
    /// predefined sustained faults.
    pub injects_impairments: bool,
    /// Whether to add the swap workload, in which parties settle single-transaction swaps through the SDK's strategies.
    pub runs_swaps: bool,
    /// Whether applications also use the settlement API, while their processes are killed, paused and duplicated.
    pub runs_sdk_applications: bool,
    /// Whether parties also rotate their keys, while a client keeps trying the old keys.
    pub runs_key_rotations: bool,
    /// Whether the ledger is private or becomes private during the run. Without desks, parties swap on it while an
    /// outsider tries to read their data.
    pub is_private: bool,
    /// Forces the ledger to have governors. Otherwise the seed decides.
    pub forces_governors: bool,
    /// The keys that an attacker has stolen. If empty, the seed chooses at most one, and only on a ledger with
    /// governors.
    pub stolen_keys: Vec<StolenKey>,
    /// Whether faults are injected.
    pub injects_faults: bool,
    /// The kinds of faults to draw from; if empty, the seed chooses them.
    pub fault_kinds: Vec<SimFault>,
    /// The schedule numbers of the faults to skip. Skipping a fault does not change the other faults.
    pub skipped_faults: BTreeSet<usize>,
    /// A bug injected into the simulated environment, to test that the checks detect it.
    pub bug: Option<EnvironmentBug>,
    /// Whether every event is printed to standard error.
    pub prints_trace: bool,
}

impl SimulationOptions {
    /// Returns options with [`DEFAULT_STEPS`] steps and fault injection enabled.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self {
            seed,
            steps: DEFAULT_STEPS,
            runs_desks: false,
            runs_settlement_day: false,
            runs_bookkeeping: false,
            runs_controls: false,
            runs_archive: false,
            injects_impairments: false,
            runs_swaps: false,
            runs_sdk_applications: false,
            runs_key_rotations: false,
            is_private: false,
            forces_governors: false,
            stolen_keys: Vec::new(),
            injects_faults: true,
            fault_kinds: Vec::new(),
            skipped_faults: BTreeSet::new(),
            bug: None,
            prints_trace: false,
        }
    }

    /// Returns the command that reproduces this execution, except for any injected bug.
    pub fn replay_command(&self) -> String {
        let mut command = format!("seriatim chaos sim --seed {} --steps {}", self.seed, self.steps);
        if self.runs_bookkeeping {
            command.push_str(" --books");
        } else if self.runs_controls {
            command.push_str(" --controls");
        } else if self.runs_settlement_day {
            command.push_str(" --day");
        } else if self.runs_desks {
            command.push_str(" --desks");
        }
        if self.runs_archive {
            command.push_str(" --archive");
        }
        if self.injects_impairments {
            command.push_str(" --impairments");
        }
        if self.runs_swaps {
            command.push_str(" --swaps");
        }
        if self.runs_sdk_applications {
            command.push_str(" --sdk");
        }
        if self.runs_key_rotations {
            command.push_str(" --policies");
        }
        if self.is_private {
            command.push_str(" --private");
        }
        if self.forces_governors {
            command.push_str(" --governors");
        }
        if !self.stolen_keys.is_empty() {
            command.push_str(&format!(" --steal {}", StolenKey::format_list(&self.stolen_keys)));
        }
        if !self.injects_faults {
            command.push_str(" --calm");
        }
        if !self.fault_kinds.is_empty() {
            let names: Vec<String> = self.fault_kinds.iter().map(|kind| format!("{kind:?}")).collect();
            command.push_str(&format!(" --faults {}", names.join(",")));
        }
        if !self.skipped_faults.is_empty() {
            let numbers: Vec<String> = self.skipped_faults.iter().map(ToString::to_string).collect();
            command.push_str(&format!(" --leave-out {}", numbers.join(",")));
        }
        command
    }
}
