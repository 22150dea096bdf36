#![expect(clippy::unwrap_used, reason = "tests")]

mod record;

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt;

use ::node::config::{NodeConfig, NodeSettings};
use clap::Parser;
use client::Key;
use tempfile::TempDir;

use super::*;

const DAY: Duration = Duration::from_secs(86_400);

#[derive(Parser)]
struct CommandLine {
    #[command(flatten)]
    options: DeploymentOptions,
}

struct TestOperator(TempDir);

impl TestOperator {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join("my venue").join(name)
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap()
    }

    /// Runs `init` with the options in `line` at the time `now`. `A`, `B` and `C` in the list of governors are replaced
    /// by test keys.
    fn init_at(&self, line: &str, now: SystemTime) -> anyhow::Result<InitSummary> {
        let key = |seed| Key::from_seed([seed; 32]).party().to_string();
        let line = line.replace("A,", &format!("{},", key(1))).replace(",B", &format!(",{}", key(2)));
        let line = format!("init {}", line.replace(",C", &format!(",{}", key(3))));
        create_or_update_deployment(&self.path(""), &CommandLine::try_parse_from(line.split_whitespace())?.options, now)
    }

    fn init(&self, line: &str) -> InitSummary {
        self.init_at(line, SystemTime::now()).unwrap()
    }

    fn init_error(&self, line: &str) -> String {
        format!("{:#}", self.init_at(line, SystemTime::now()).err().unwrap_or_else(|| panic!("accepted: {line}")))
    }

    fn files(&self) -> BTreeMap<PathBuf, String> {
        let (mut files, mut pending) = (BTreeMap::new(), vec![self.path("")]);
        while let Some(path) = pending.pop() {
            match fs::read_dir(&path) {
                Ok(entries) => pending.extend(entries.map(|entry| entry.unwrap().path())),
                Err(_) => drop(files.insert(path.clone(), fs::read_to_string(&path).unwrap())),
            }
        }
        files
    }
}

const COMPOSE_OPTIONS: &str = "--platform compose --governors A,B,C --backups s3://bucket/venue";
const HELM_OPTIONS: &str = "--platform helm --nodes 5 --governors A,B,C --backups volume";
const PACKAGE_OPTIONS: &str = "--platform package --hosts a,b,c --governors A,B,C --backups /var/lib/seriatim/backups";

#[test]
fn repeating_init_changes_no_file_even_without_the_offline_directory() {
    for line in [COMPOSE_OPTIONS, HELM_OPTIONS, PACKAGE_OPTIONS] {
        let operator = TestOperator::new();
        assert_eq!(operator.init(line).directory.key_files_to_move_offline().len(), 2);
        let authority = operator.read("offline/authority/ca.key");
        fs::remove_dir_all(operator.path("offline")).unwrap();
        let files = operator.files();
        for repeated_options in [line, ""] {
            assert!(
                operator.init_at(repeated_options, SystemTime::now() + DAY).unwrap().issued_certificates.is_empty()
            );
            assert!(operator.files() == files, "{repeated_options}");
        }
        let secret = authority.lines().nth(1).unwrap();
        for (path, content) in files {
            assert!(!content.contains(secret), "{} has the CA's key", path.display());
            let is_private = fs::metadata(&path).unwrap().permissions().mode() & 0o777 == 0o600;
            assert!(is_private || path.extension().is_some_and(|it| it == "crt"), "{}", path.display());
        }
    }
}

#[test]
fn two_deployments_never_share_a_ledger_name() {
    let [one, other] = [(); 2].map(|()| TestOperator::new().init(COMPOSE_OPTIONS).directory.deployment.ledger);
    assert!(one.starts_with("venue-") && one != other);
}

#[test]
fn unsafe_or_contradictory_options_are_refused_before_anything_is_written() {
    for (line, advice) in [
        ("--governors A,B,C --backups volume", "needs --platform"),
        ("--platform compose --backups volume", "pass --no-governors"),
        ("--platform compose --governors A,B,C", "pass --no-backups"),
        ("--platform compose --governors A,B --no-backups", "at least 3 keys"),
        ("--platform compose --governors A,B,B --no-backups", "a key twice"),
        ("--platform compose --governors A,B,C --required 1 --no-backups", "at least 2"),
        ("--platform compose --no-governors --no-backups --nodes 4", "3 or 5 nodes"),
        ("--platform compose --no-governors --no-backups --no-tls --private", "needs TLS"),
        ("--platform compose --no-governors --no-backups --name Venue", "a-z"),
        ("--platform compose --no-governors --no-backups --keep-history 12m", "12h or 30days"),
        ("--platform compose --no-governors --no-backups --keep-history 30", "12h or 30days"),
        ("--platform compose --no-governors --backups /backups", "`volume`"),
        ("--platform compose --no-governors --backups volumes", "`volume`"),
        ("--platform helm --no-governors --backups s3://key:secret@bucket", "credentials"),
        ("--platform helm --no-governors --no-backups --no-prover", "always run a prover"),
        ("--platform package --no-governors --no-backups", "one host for each"),
        ("--platform package --no-governors --no-backups --hosts a,b,a", "a host twice"),
        ("--platform package --no-governors --no-backups --hosts a,b,root@c", "without a user or port"),
        ("--platform package --no-governors --no-backups --hosts a,b,../c", "not a host name"),
    ] {
        let operator = TestOperator::new();
        let refusal = operator.init_error(line);
        assert!(refusal.contains(advice) && !operator.path("").exists(), "{line}: {refusal}");
    }
}

#[test]
fn a_directory_with_other_files_or_another_ledger_is_left_alone() {
    let operator = TestOperator::new();
    fs::create_dir(operator.path("")).unwrap();
    fs::write(operator.path("notes.txt"), "mine").unwrap();
    assert!(operator.init_error(COMPOSE_OPTIONS).contains("new or empty directory"));
    fs::remove_file(operator.path("notes.txt")).unwrap();
    operator.init(COMPOSE_OPTIONS);
    let files = operator.files();
    for line in [HELM_OPTIONS, "--name other", "--no-tls"] {
        assert!(operator.init_error(line).contains("cannot change"), "{line}");
    }
    assert!(operator.files() == files);
    let renamed = operator.read("deployment.toml").replace("ledger = \"venue", "ledger = \"other");
    fs::write(operator.path("deployment.toml"), renamed).unwrap();
    assert!(operator.init_error("").contains("`ledger` cannot change"));
}

#[test]
fn init_warns_of_missing_credentials_and_unapplied_ledger_settings() {
    let operator = TestOperator::new();
    let warns = |line, expected: &str| operator.init(line).warnings.iter().any(|warning| warning.contains(expected));
    assert!(warns(COMPOSE_OPTIONS, "AWS_ACCESS_KEY_ID"));
    assert!(!warns("--keep-history 1day", "has not changed"));
    assert!(!warns("--node-ids 1,2,4", "has not changed"));
    assert!(warns("--keep-history 30days", "has not changed"));
    let misspelt = format!("--backup-env {}", operator.write_external_file("s3.env", "AWS_S3_ENDPOINT=https://s3\n"));
    assert!(warns(&misspelt, "no process reads AWS_S3_ENDPOINT"));
}

#[test]
fn an_interrupted_first_run_keeps_its_keys_but_a_key_that_is_lost_later_is_not_replaced() {
    let operator = TestOperator::new();
    operator.init(COMPOSE_OPTIONS);
    let keys = |operator: &TestOperator| {
        operator.files().into_iter().filter(|(path, _)| path.extension() == Some("key".as_ref()))
    };
    let before: Vec<_> = keys(&operator).collect();
    for file in ["deployment.toml", "compose.env", "operator.env"] {
        fs::remove_file(operator.path(file)).unwrap();
    }
    operator.init(COMPOSE_OPTIONS);
    assert!(keys(&operator).eq(before));
    fs::remove_file(operator.path(deployment::BACKUP_KEY_FILE)).unwrap();
    assert!(operator.init_error("").contains("backup.key is missing"));
}

#[test]
fn renewal_needs_the_same_ca_and_keeps_the_previous_keys() {
    let (operator, other) = (TestOperator::new(), TestOperator::new());
    operator.init(COMPOSE_OPTIONS);
    other.init(COMPOSE_OPTIONS);
    let (old_key, late) = (operator.read("secrets/tls/node-1/tls.key"), SystemTime::now() + 340 * DAY);
    let refusal = || operator.init_at("", late).err().unwrap().to_string();
    let offline_storage = operator.0.path().join("safe");
    fs::rename(operator.path("offline"), &offline_storage).unwrap();
    assert!(refusal().contains("the CA's key is offline"));
    fs::rename(other.path("offline"), operator.path("offline")).unwrap();
    assert!(refusal().contains("not this deployment's CA"));
    fs::remove_dir_all(operator.path("offline")).unwrap();
    fs::rename(offline_storage, operator.path("offline")).unwrap();
    assert_eq!(operator.init_at("", late).unwrap().issued_certificates.len(), 9);
    assert_eq!(operator.read("replaced/node-1-1/tls.key"), old_key);
    assert_ne!(operator.read("secrets/tls/node-1/tls.key"), old_key);
    assert_eq!(operator.init("--extra-name Ledger.example.com").issued_certificates, ["node-1", "node-2", "node-3"]);
    assert!(operator.init("--extra-name ledger.example.com").issued_certificates.is_empty());
}

#[test]
fn admission_gives_every_process_the_list_and_a_revoked_process_gets_a_new_certificate() {
    for (line, settings) in
        [(COMPOSE_OPTIONS, "compose.env"), (HELM_OPTIONS, "values.yaml"), (PACKAGE_OPTIONS, "hosts/b/node.toml")]
    {
        let operator = TestOperator::new();
        operator.init(line);
        let without_admission = operator.read(settings);
        assert!(operator.files().keys().all(|path| !path.ends_with("ca.crl")), "{line}");
        assert!(operator.init("--require-client-certificate").issued_certificates.is_empty());
        assert_ne!(operator.read(settings), without_admission);
        let (files, empty_list) = (operator.files(), operator.read("ca.crl"));
        operator.init("");
        assert!(operator.files() == files, "{line}");

        let authority = tls::Authority::open(&operator.path("offline/authority")).unwrap();
        authority.revoke(&authority.find("node/2").unwrap()).unwrap();
        assert_eq!(operator.init("").issued_certificates, ["node-2"]);
        let list = operator.read("ca.crl");
        assert_ne!(list, empty_list);
        assert!(operator.files().iter().all(|(path, content)| !path.ends_with("ca.crl") || *content == list));

        // An outdated copy of `offline/` must not readmit the revoked certificate.
        fs::write(operator.path("offline/authority/ca.crl"), empty_list).unwrap();
        assert!(operator.init_error("").contains("older than the deployment's list"));
    }
}

#[test]
fn the_ca_can_be_replaced_while_both_are_trusted() {
    let (operator, other) = (TestOperator::new(), TestOperator::new());
    operator.init(PACKAGE_OPTIONS);
    other.init(PACKAGE_OPTIONS);
    let (old, new) = (operator.read("ca.crt"), other.read("ca.crt"));
    fs::write(operator.path("ca.crt"), format!("{old}{new}")).unwrap();
    assert!(operator.init("").issued_certificates.is_empty());
    assert!(operator.read("hosts/c/ca.crt").contains(&new));
    fs::remove_dir_all(operator.path("offline")).unwrap();
    fs::rename(other.path("offline"), operator.path("offline")).unwrap();
    fs::remove_dir_all(operator.path("secrets/tls")).unwrap();
    assert_eq!(operator.init("").issued_certificates.len(), 9);
    fs::write(operator.path("ca.crt"), &new).unwrap();
    assert!(operator.init("").issued_certificates.is_empty());
    assert_eq!(operator.read("secrets/tls/prover/ca.crt"), new);
}

#[test]
fn new_node_ids_get_certificates_and_can_never_form_a_second_ledger() {
    let operator = TestOperator::new();
    operator.init(PACKAGE_OPTIONS);
    let node = || {
        let settings: NodeSettings = toml::from_str(&operator.read("hosts/b/node.toml")).unwrap();
        NodeConfig::try_from(settings).unwrap()
    };
    assert_eq!((node().id, node().may_initialize_cluster), (2, true));
    let own_setting = operator.read("hosts/b/node.toml") + "max-rtt-ms = 80\n";
    fs::write(operator.path("hosts/b/node.toml"), own_setting).unwrap();
    assert_eq!(operator.init("--node-ids 1,4,3").issued_certificates, ["node-2"]);
    operator.init_at("", SystemTime::now() + 3 * DAY).unwrap();
    assert_eq!(
        (node().id, node().may_initialize_cluster, node().rtt_max),
        (4, false, Some(Duration::from_millis(80)))
    );
    assert_eq!(node().members.to_string(), "1=a:7400,3=c:7400,4=b:7400");
    assert!(operator.init_error("--node-ids 1,2,3").contains("never be reused"));
    assert_eq!(operator.init("--hosts a,b,c,d,e").directory.deployment.node_ids, [1, 4, 3, 5, 6]);
    assert!(operator.init_error("--hosts a,b,c").contains("list the remaining ids with --node-ids"));
}

#[test]
fn a_cluster_shrinks_to_its_first_three_nodes_and_never_reuses_the_other_ids() {
    let package = PACKAGE_OPTIONS.replace("a,b,c", "a,b,c,d,e");
    for line in [HELM_OPTIONS, &format!("{COMPOSE_OPTIONS} --nodes 5"), &package] {
        let operator = TestOperator::new();
        operator.init(line).directory.mark_cluster_formed().unwrap();
        assert!(operator.init_error("--node-ids 1,2,5").contains("Only the last two nodes can be removed"));
        let summary = operator.init("--node-ids 1,2,3");
        assert!(summary.warnings.concat().contains("fewer nodes"));
        let deployment = summary.directory.deployment;
        assert_eq!((deployment.node_hosts().len(), deployment.founders), (3, 3));
        assert_eq!(deployment.prover_key_files_and_hosts().len(), 2);
        assert!(operator.init_error("--node-ids 1,2,3,4,5").contains("4 has been used"));
        let grow = if line == package { "--hosts a,b,c,d,e" } else { "--nodes 5" };
        assert_eq!(operator.init(grow).directory.deployment.node_ids, [1, 2, 3, 6, 7]);

        let edited = operator.read("deployment.toml").replace("[1, 2, 3, 6, 7]", "[1, 2, 3]");
        fs::write(operator.path("deployment.toml"), edited.replace(", \"d\", \"e\"", "")).unwrap();
        assert!(operator.init("").directory.deployment.retired_node_ids.into_iter().eq(4..=7));
    }
}

#[test]
fn only_node_ids_that_were_used_are_refused() {
    let operator = TestOperator::new();
    operator.init(COMPOSE_OPTIONS);
    operator.init("--node-ids 1,6,3");
    assert!(!operator.read("deployment.toml").contains("retired"), "earlier releases cannot read the file");
    operator.init("--node-ids 1,9,3");
    for id in [2, 6] {
        assert!(operator.init_error(&format!("--node-ids 1,9,3,4,{id}")).contains(&format!("{id} has been used")));
    }
    assert_eq!(operator.init("--node-ids 1,9,3,4,5").issued_certificates, ["node-4", "node-5"]);
    fs::write(operator.path("deployment.toml"), operator.read("deployment.toml").replace("[6]", "[]")).unwrap();
    assert_eq!(operator.init("--node-ids 1,9,3,4,6").issued_certificates, ["node-5"]);
}

#[test]
fn certificates_have_every_form_of_a_service_name_but_earlier_ones_stay_usable() {
    let operator = TestOperator::new();
    let directory = operator.init(&format!("{HELM_OPTIONS} --namespace pay")).directory;
    let has_names = |certificate: &str, service: &str| {
        let names = ["", ".pay", ".pay.svc", ".pay.svc.cluster.local"].map(|suffix| format!("{service}{suffix}"));
        tls::is_valid_for_names(&operator.path(&format!("secrets/tls/{certificate}/tls.crt")), &names)
    };
    assert!(has_names("node-2", "seriatim") && has_names("node-2", "seriatim-node-2.seriatim-nodes"));
    assert!(has_names("desk", "seriatim-desk") && has_names("prover", "seriatim-prover-2"));

    // Simulate the certificate of release 0.5.0.
    let desk = operator.path("secrets/tls/desk");
    fs::remove_dir_all(&desk).unwrap();
    let names = ["seriatim-desk", "seriatim-desk.pay.svc"].map(str::to_owned);
    let authority = tls::Authority::open(&operator.path("offline/authority")).unwrap();
    authority.issue(tls::Role::Desk, &names, 365 * DAY, &desk, "tls").unwrap();
    let offline_storage = operator.0.path().join("safe");
    fs::rename(operator.path("offline"), &offline_storage).unwrap();
    assert!(operator.init("").issued_certificates.is_empty());
    assert!(directory.certificate_expiries().iter().all(|(_, expiry)| expiry.is_some()));
    fs::rename(offline_storage, operator.path("offline")).unwrap();
    assert_eq!(operator.init("").issued_certificates, ["desk"]);
}

#[test]
fn only_protections_disabled_by_a_flag_count_as_accepted_risks() {
    let accepted = |line| TestOperator::new().init(line).directory.deployment.accepted_checks().count();
    assert_eq!(accepted(COMPOSE_OPTIONS), 0);
    assert_eq!(accepted("--platform package --hosts a,b,c --no-tls --no-governors --no-prover --no-backups"), 4);
}

#[test]
fn helm_values_include_the_container_image_and_the_backup_storage_port() {
    let image = helm::image_values("registry:5000/seriatim");
    assert_eq!((&image["repository"], &image["tag"]), (&json!("registry:5000/seriatim"), &json!("")));
    assert_eq!(helm::image_values("registry:5000/seriatim:0.6.0")["tag"], "0.6.0");
    for (text, port) in [("", 443), ("AWS_ENDPOINT_URL=http://s3", 80), ("AWS_ENDPOINT_URL=https://s3:9000/", 9000)] {
        assert_eq!(helm::storage_port(&::backup::StorageSettings::parse(text).unwrap(), "s3://bucket"), port);
    }
}

#[test]
fn new_node_ids_disable_cluster_initialisation_and_preserve_helm_overrides() {
    let operator = TestOperator::new();
    operator.init(HELM_OPTIONS);
    let values = operator.read("values.yaml");
    assert!(values.contains("initialize: true\n") && values.contains("egressPorts: []\n"), "{values}");
    fs::write(operator.path("overrides.yaml"), "ipv6: true\n").unwrap();
    let summary = operator.init("--node-ids 1,6,3,4,5");
    let values = operator.read("values.yaml");
    for line in ["initialize: false\n", "initializeUntil: \"1970-01-01T00:00:00Z\"\n", "seriatim-node-2: 6\n"] {
        assert!(values.contains(line), "{line}: {values}");
    }
    assert_eq!(operator.read("overrides.yaml"), "ipv6: true\n");
    assert!(summary.next_commands().concat().contains("overrides.yaml"));
}

#[test]
fn hosts_join_and_leave_without_moving_the_prover_or_forming_a_cluster() {
    let operator = TestOperator::new();
    let mut directory = operator.init(PACKAGE_OPTIONS).directory;
    directory.deployment.is_formed = true;
    directory.save().unwrap();
    operator.init("--hosts a,b,c,d,e");
    assert_eq!(operator.read("hosts/c/units"), "seriatim-node\nseriatim-prover\n");
    assert_eq!(operator.read("hosts/e/units"), "seriatim-node\n");
    assert!(operator.read("hosts/e/node.toml").contains("initialize = false"));

    operator.init("--hosts a,f,c,d,e --node-ids 1,6,3,4,5");
    assert!(operator.path("hosts/f/units").exists() && !operator.path("hosts/b/units").exists());
}

#[test]
fn file_edits_are_validated_like_options_and_comments_are_preserved() {
    let operator = TestOperator::new();
    operator.init("--platform compose --governors A,B,C --backups volume").directory.mark_cluster_formed().unwrap();
    let applied = operator.read("deployment.toml").replace("\ninitialize-until", "\n# until Friday\ninitialize-until");
    let edit = |old: &str, new: &str| fs::write(operator.path("deployment.toml"), applied.replace(old, new)).unwrap();
    for (old, new, expected) in [
        ("tls = true", "tls = false", "`tls` cannot change"),
        ("\"compose\"", "\"helm\"", "`platform` cannot change"),
        ("formed = true", "formed = false", "`formed` cannot change"),
        ("[1, 2, 3]", "[2, 1, 3]", "never be reused"),
        ("[1, 2, 3]", "[]", "the cluster has 3 nodes"),
        ("endpoints = []", "endpoints = [\"a'b:1\"]", "not an address"),
        ("\"seriatim\"", "\"ns-\"", "not end with a hyphen"),
    ] {
        edit(old, new);
        assert!(operator.init_error("").contains(expected), "{new}: {}", operator.init_error(""));
    }
    edit("private = false", "private = true");
    assert!(operator.init("").warnings.concat().contains("the running ledger has not changed"));
    edit("[1, 2, 3]", "[1, 4, 3] # disk failed");
    operator.init("--keep-history 2days");
    let saved = operator.read("deployment.toml");
    assert!(
        ["[1, 4, 3] # disk failed", "# until Friday", "2days"].iter().all(|text| saved.contains(text)),
        "{saved}"
    );
    assert!(operator.read("compose.env").contains("SERIATIM_GOVERNED=true"));
    fs::write(operator.path("deployment.toml"), saved.replace("\"volume\"", "\"volume-2\"")).unwrap();
    assert_eq!(operator.init("").directory.deployment.continue_from.as_deref(), Some("volume"));

    // Simulate a directory of release 0.4.0, which has no `applied.toml`.
    fs::remove_file(operator.path("secrets/applied.toml")).unwrap();
    edit("tls = true", "tls = false");
    assert!(operator.init_error("").contains("`tls` cannot change"));
}
