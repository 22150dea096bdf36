//! Runs every command of the runbooks as printed, with real processes, and checks its effect.

use test_cluster::clients;

pub(crate) mod runner;
mod load;
mod pace;
mod settling;
mod rolling;
mod roles;
mod single;
pub(crate) mod alarms;

mod backups;
mod continuous_backups;
mod members;
mod lost_majority;
mod clocks;
mod full_disks;
mod go_live;
mod governors;
mod governed_restore;
mod restore_hold;
mod key_model;
mod mistakes;
mod corruption;
mod restarts;
mod upgrades;
mod rotation;
mod pruning;
mod archive;
mod change_feed;
mod proof_gaps;
mod trust;
mod signatures;
mod false_alarms;
mod true_alarms;
mod object_storage;
mod pages;
