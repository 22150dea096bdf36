//! Stops and starts the first three nodes one after another, using a runbook's commands.

use std::collections::BTreeMap;
use std::fs;

use super::runner::RunbookRunner;
use crate::fixtures::process::TestProcess;

/// The command that starts node 1. The other nodes' commands differ only in node ids, addresses and directories.
const START_NODE_A_COMMAND: &str = "seriatim node --initialize --cluster venue --id 1 --members 1=a:7400,2=b:7400,3=c:7400 --data-dir \
                    /var/lib/seriatim --listen 0.0.0.0:7400 --http-listen 0.0.0.0:7480";
const STATUS_COMMAND: &str = "seriatim admin status --endpoint a:7400,b:7400,c:7400";

/// A three-node cluster for rolling restarts. It maps each host letter to its running node process.
pub(crate) struct RollingRestartCluster(BTreeMap<char, TestProcess>);

impl RollingRestartCluster {
    /// Starts all three nodes, and waits for a leader.
    pub(crate) async fn start_all(runner: &mut RunbookRunner) -> Self {
        let mut rolling = Self(BTreeMap::new());
        for letter in "abc".chars() {
            rolling.spawn_node(runner, letter);
        }
        runner.wait_for_leader("abc").await;
        rolling
    }

    fn spawn_node(&mut self, runner: &mut RunbookRunner, letter: char) {
        let started = if letter == 'a' {
            runner.spawn_runbook_command('a', START_NODE_A_COMMAND)
        } else {
            runner.spawn_initial_node(node_id_of(letter), &[])
        };
        self.0.insert(letter, started);
    }

    /// Waits until all nodes are ready, as the runbook requires, then stops one node gracefully.
    pub(crate) async fn stop(&mut self, runner: &mut RunbookRunner, letter: char) {
        runner
            .retry_until(STATUS_COMMAND, |shown| shown.lines().filter(|line| line.contains("ready")).count() == 3)
            .await;
        self.0.remove(&letter).unwrap().stop().await;
    }

    /// Whether a node's log names that node as the most recent leader. After a graceful stop, this means that the node
    /// did not transfer leadership.
    pub(crate) fn stopped_as_leader(runner: &RunbookRunner, letter: char) -> bool {
        let name = if letter == 'a' { "a.log".to_owned() } else { format!("node-{}.log", node_id_of(letter)) };
        let log = fs::read_to_string(runner.path(&name)).unwrap();
        let last = log.lines().rfind(|line| line.contains(" at ") && line.contains(" is the leader")).unwrap();
        last.contains(&format!("node {} at ", node_id_of(letter)))
    }

    /// Kills a node.
    pub(crate) fn kill(&mut self, letter: char) {
        drop(self.0.remove(&letter).unwrap());
    }

    /// Pauses a node's process.
    pub(crate) fn pause(&self, letter: char) {
        self.0[&letter].pause();
    }

    pub(crate) fn resume(&self, letter: char) {
        self.0[&letter].resume();
    }

    /// Starts a node again, and waits until it is ready.
    pub(crate) async fn start(&mut self, runner: &mut RunbookRunner, letter: char) {
        self.spawn_node(runner, letter);
        let printed = runner.run_ok_on(letter, "seriatim health ready --http 127.0.0.1:7480 --within 2min").await;
        assert_eq!(printed, "ready\n");
    }
}

fn node_id_of(letter: char) -> usize {
    "abc".find(letter).unwrap() + 1
}
