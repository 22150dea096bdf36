//! Tests every safeguard of signing policies, including across a restart and clock jumps.

use chaos_tests::sim::cluster::{ProverBehaviour, ProverKey};
use chaos_tests::sim::policies::run_script;
use chaos_tests::sim::provers::Provers;
use ledger::signature::SigningKey;

use super::{Scenario, ScenarioResult, require, scenarios};
use crate::policies::POLICY_TALLY_LABELS;
use crate::three_nodes::ClusterFixture;

scenarios! {
    only_current_keys_spend_read_and_change_a_policy,
        FoundingKeyNotRetired => "its founding key is retired",
        RetiredPolicyAccepted => "signed under a policy that is not in force",
        RotationWaitsForNextBatch => "its founding key is retired",
        QuorumThresholdIgnored => "too few admin keys have signed",
        ForeignKeysAccepted => "signer 0 has not authorised it: a key is not a spend key",
        SignerCheckEndsEarly => "has not authorised it",
        PolicySignatureUnchecked => "took effect with invalid signatures",
        SpendKeysChangePolicy => "too few admin keys have signed",
        KeyPossessionUnchecked => "a new key has not signed",
        UnreachableThresholdAccepted => "a threshold is zero or unreachable",
        PolicyChangeReplayed => "changes a policy that is not in force",
        RecoveryReplayed => "the recovery does not have the next number",
        RecoveryDelayIgnored => "the recovery delay has not elapsed",
        ClockJumpCompletesRecovery => "the recovery delay has not elapsed",
        VetoIgnored => "the recovery is not pending",
        RetiredCredentialAccepted => "ListHoldings served a revoked credential",
        StreamOutlivesRotation => "WatchUpdates served a revoked credential",
        UnauthorisedDuplicateDisclosed => "revealed its outcome",
        RetiredKeyRejectionReportedAsFinal => "got a definite rejection, but is in the log",
        StoredPoliciesOverlooked => "its founding key is retired";
}

async fn only_current_keys_spend_read_and_change_a_policy(seed: u64) -> ScenarioResult {
    let scenario = Scenario::begin(seed, |options| {
        options.flush_size.log_entry_count = 4;
        options.provers.push(ProverKey { key: SigningKey::from_seed([7; 32]), behaviour: ProverBehaviour::Honest });
    })
    .await;
    let ClusterFixture { simulation: world, network, cluster, .. } = &scenario.fixture;
    Box::pin(run_script(world, network, cluster)).await;
    let violations: Vec<String> = world.findings().violations().iter().map(ToString::to_string).collect();
    require(violations.is_empty(), &violations.join("\n"))?;
    for tally in POLICY_TALLY_LABELS {
        require(world.tallies().contains_key(tally), &format!("the script missed a step: {tally}"))?;
    }

    let provers = Provers::new(world, network, cluster);
    provers.start_all().await;
    Box::pin(provers.check()).await;
    provers.stop_all();
    scenario.check_no_violation()
}
