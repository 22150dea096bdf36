//! Tests of how `seriatim init` sets up the archive, the provers, the storage settings and `offline/`.

use ::backup::StorageSettings;

use super::*;
use deployment::{BACKUP_KEY_FILE, OFFLINE_BACKUP_KEY_FILE, PROVER_KEY_FILE};

const PACKAGE_WITH_BUCKET_OPTIONS: &str =
    "--platform package --hosts a,b,c --governors A,B,C --backups s3://bucket/venue";

impl TestOperator {
    #[track_caller]
    fn assert_has_lines(&self, file: &str, lines: &[&str]) {
        let text = self.read(file);
        assert!(lines.iter().all(|line| text.lines().any(|it| it.trim() == *line)), "{lines:?}: {text}");
    }

    fn append(&self, file: &str, text: &str) {
        fs::write(self.path(file), self.read(file) + text).unwrap();
    }

    /// Writes a file outside the deployment, and returns its path.
    pub(super) fn write_external_file(&self, name: &str, text: &str) -> String {
        fs::write(self.0.path().join(name), text).unwrap();
        self.0.path().join(name).display().to_string()
    }

    fn run_without_offline_directory<T>(&self, action: impl FnOnce() -> T) -> T {
        fs::rename(self.path("offline"), self.0.path().join("safe")).unwrap();
        let result = action();
        fs::create_dir_all(self.path("")).unwrap();
        fs::rename(self.0.path().join("safe"), self.path("offline")).unwrap();
        result
    }

    fn replace_key(&self, file: &str) {
        fs::remove_file(self.path(file)).unwrap();
        Key::generate(&seams::OsEntropy).save(&self.path(file)).unwrap();
    }

    fn rebuild(&self, line: &str) -> anyhow::Result<InitSummary> {
        let options = CommandLine::parse_from(format!("init {line}").split_whitespace()).options;
        let found = rebuild::rebuild_from_offline(&self.path(""), &options, SystemTime::now())?;
        write_deployment(
            &self.path(""),
            Some((found.deployment.clone(), found.deployment)),
            &options,
            SystemTime::now(),
        )
    }
}

fn has_warning(summary: &InitSummary, expected: &str) -> bool {
    summary.warnings.iter().any(|warning| warning.contains(expected))
}

#[test]
fn a_new_deployment_keeps_its_log_and_has_two_provers_that_can_recover() {
    let [package, compose, helm] = [PACKAGE_WITH_BUCKET_OPTIONS, COMPOSE_OPTIONS, HELM_OPTIONS].map(|line| {
        let operator = TestOperator::new();
        let text = operator.init(line).text();
        assert!(["nodes: 12h", ": forever", ": 30days"].iter().all(|expected| text.contains(expected)), "{text}");
        operator
    });
    let periods = ["SERIATIM_BACKUP_KEEP_LOG=forever", "SERIATIM_BACKUP_KEEP=30days"];
    package.assert_has_lines("hosts/a/backups.env", &periods);
    package.assert_has_lines("hosts/a/prover.toml", &["peers = \"c:7680\"", "archive = \"s3://bucket/venue\""]);
    package.assert_has_lines("hosts/c/prover.toml", &["peers = \"a:7680\"", "archive = \"s3://bucket/venue\""]);
    assert_ne!(package.read("hosts/a/prover-signing.key"), package.read("hosts/c/prover-signing.key"));
    compose.assert_has_lines("compose.env", &periods);
    assert!(compose.read("compose.env").contains("prover-2-archive.yml"));
    helm.assert_has_lines("values.yaml", &["keepLog: \"forever\"", "secondKeySecret: \"prover-2-key\""]);
    assert!(helm.init_error("--keep-log 12m").contains("ambiguous"));
}

#[test]
fn a_deployment_of_an_earlier_release_changes_only_when_it_opts_in() {
    let operator = TestOperator::new();
    operator.init(PACKAGE_WITH_BUCKET_OPTIONS);
    let text = operator.read("deployment.toml");
    let added = ["second-prover", "keep-log"];
    let earlier: Vec<_> = text.lines().filter(|line| !added.iter().any(|it| line.starts_with(it))).collect();
    fs::write(operator.path("deployment.toml"), earlier.join("\n")).unwrap();
    for directory in ["hosts", "secrets/keys/prover-2", "offline/deployment"] {
        fs::remove_dir_all(operator.path(directory)).unwrap();
    }
    fs::remove_file(operator.path("secrets/applied.toml")).unwrap();
    operator.init("");
    assert!(operator.read("deployment.toml").lines().eq(earlier));
    fs::write(operator.path(deployment::STORAGE_ENV_FILE), "AWS_ENDPOINT=http://storage:9000\n").unwrap();
    operator.init("");
    fs::remove_file(operator.path(deployment::STORAGE_ENV_FILE)).unwrap();
    assert!(has_warning(&operator.init("--node-ids 4,5,6 --backups s3://bucket/2"), "--keep-log forever"));
    assert_eq!(operator.read("hosts/a/units"), "seriatim-node\nseriatim-backups\n");
    let settings = operator.read("hosts/a/backups.env") + &operator.read("hosts/c/prover.toml");
    assert!(!["KEEP_LOG", "CONTINUE", "archive", "peers"].iter().any(|it| settings.contains(it)), "{settings}");
    assert!(has_warning(&operator.init("--keep-log forever --second-prover"), "has not changed"));
    operator.assert_has_lines("hosts/a/prover.toml", &["archive = \"s3://bucket/2\""]);
}

#[test]
fn a_new_backup_repository_continues_the_old_one_and_new_nodes_start_as_governed() {
    let variable = "SERIATIM_BACKUP_CONTINUE_FROM=s3://bucket/venue";
    for (line, ids, (file, continued), (node_file, governed)) in [
        (
            PACKAGE_WITH_BUCKET_OPTIONS,
            "6,7,8",
            ("hosts/a/backups.env", variable),
            ("hosts/c/node.toml", "governed = true"),
        ),
        (COMPOSE_OPTIONS, "6,7,8", ("compose.env", variable), ("compose.env", "SERIATIM_GOVERNED=true")),
        (
            HELM_OPTIONS,
            "6,7,8,9,10",
            ("values.yaml", "continueFrom: \"/var/lib/seriatim/repository\""),
            ("values.yaml", "governed: true"),
        ),
    ] {
        let operator = TestOperator::new();
        operator.init(line);
        for location in ["s3://bucket/2", "s3://bucket/2/"] {
            operator.init(&format!("--node-ids {ids} --backups {location}"));
            operator.assert_has_lines(file, &[continued]);
        }
        operator.assert_has_lines(node_file, &[governed]);
        operator.init("--continue-from none");
        assert!(!operator.read(file).contains(continued));
    }
}

#[test]
fn the_backup_key_changes_only_with_its_offline_copy_and_a_new_repository() {
    let operator = TestOperator::new();
    operator.init(PACKAGE_WITH_BUCKET_OPTIONS);
    operator.init("--node-ids 1,2,4");
    let old = operator.read(BACKUP_KEY_FILE);
    operator.replace_key(BACKUP_KEY_FILE);
    assert!(operator.init_error("").contains("not the key that encrypts"));
    assert!(
        operator
            .run_without_offline_directory(|| operator.init_error("--backups s3://bucket/2"))
            .contains("offline copy must change")
    );
    assert!(has_warning(&operator.init("--backups s3://bucket/2"), "has been replaced"));
    assert_eq!(operator.read(OFFLINE_BACKUP_KEY_FILE), operator.read("hosts/a/backup.key"));
    operator.init("--backups s3://bucket/corrected --continue-from s3://bucket/venue");
    assert_eq!(operator.read("hosts/a/previous-backup.key"), old);
    operator.assert_has_lines(
        "hosts/a/backups.env",
        &["SERIATIM_BACKUP_PREVIOUS_KEY_FILE=/etc/seriatim/previous-backup.key"],
    );

    operator.replace_key(OFFLINE_BACKUP_KEY_FILE);
    assert!(has_warning(&operator.init("--backups s3://bucket/3"), "has been replaced"));
    assert_eq!(operator.read(OFFLINE_BACKUP_KEY_FILE), operator.read(BACKUP_KEY_FILE));
    assert_eq!(fs::read_dir(operator.path("offline/replaced")).unwrap().count(), 2);
    assert!(!operator.read("hosts/a/backups.env").contains("PREVIOUS_KEY"));
}

#[test]
fn outdated_offline_files_are_reported_until_init_can_update_them() {
    let operator = TestOperator::new();
    operator.init(COMPOSE_OPTIONS);
    let is_reported =
        |line| operator.run_without_offline_directory(|| has_warning(&operator.init(line), "offline files lack"));
    assert!(!is_reported("--keep-history 1day"));
    assert!(is_reported("--backups s3://bucket/2") && is_reported(""));
    operator.init("");
    assert!(!is_reported(""));
    operator.replace_key(PROVER_KEY_FILE);
    assert!(is_reported(""));
}

#[test]
fn storage_values_and_files_are_deployed_exactly_and_disappear_when_removed() {
    const SECRET: &str = r#"a $B #c "d" \e"#;
    let authority = TestOperator::new();
    authority.init(COMPOSE_OPTIONS);
    for (line, files, copies) in [
        (
            PACKAGE_WITH_BUCKET_OPTIONS,
            &["hosts/a/backups.env", "hosts/c/archive.env"][..],
            ("/etc/seriatim", "hosts/c"),
        ),
        (COMPOSE_OPTIONS, &["secrets/container-storage.env"][..], ("/keys", "secrets/keys/backups")),
    ] {
        let operator = TestOperator::new();
        let bundle = operator.write_external_file("ca.pem", &authority.read("ca.crt"));
        let credentials = format!("AWS_ACCESS_KEY_ID=id\nAWS_SECRET_ACCESS_KEY='{SECRET}'\n");
        let first = format!("{credentials}AWS_SESSION_TOKEN=old\nNO_PROXY=s3\nAWS_CA_BUNDLE={bundle}\n");
        operator.init(&format!("{line} --backup-env {}", operator.write_external_file("first.env", &first)));
        fs::remove_file(bundle).unwrap();
        operator.init("");
        let variables = |file: &str| StorageSettings::parse(&operator.read(file)).unwrap().variables().clone();
        let copy = variables(files[0])["AWS_CA_BUNDLE"].replace(copies.0, copies.1);
        assert_eq!(operator.read(&copy), authority.read("ca.crt"));
        operator.init(&format!("--backup-env {}", operator.write_external_file("second.env", &credentials)));
        for found in files.iter().map(|file| variables(file)) {
            assert_eq!(found["AWS_SECRET_ACCESS_KEY"], SECRET);
            assert_eq!(found.keys().filter(|name| !name.starts_with("SERIATIM_")).count(), 2);
        }
        assert!(!operator.path(&copy).exists());
    }
}

#[test]
fn provers_get_only_their_read_only_credentials_also_after_a_rebuild() {
    for (line, prover_files) in [
        (PACKAGE_WITH_BUCKET_OPTIONS, &["hosts/a/archive.env", "hosts/c/archive.env"][..]),
        (COMPOSE_OPTIONS, &["secrets/keys/archive/archive.env"][..]),
    ] {
        let operator = TestOperator::new();
        let [writer, reader] = ["writer", "reader"]
            .map(|id| operator.write_external_file(id, &format!("AWS_ACCESS_KEY_ID={id}\nAWS_SECRET_ACCESS_KEY=s\n")));
        operator.init(&format!("{line} --backup-env {writer} --archive-env {reader}"));
        operator.run_without_offline_directory(|| fs::remove_dir_all(operator.path("")).unwrap());
        operator.rebuild("").unwrap();
        for content in prover_files.iter().map(|file| operator.read(file)) {
            assert!(content.contains("reader") && !content.contains("writer"), "{content}");
        }
    }
}

#[test]
fn the_desk_certificate_is_valid_for_the_hosts_of_a_package_deployment() {
    let operator = TestOperator::new();
    operator.init(&format!("{PACKAGE_OPTIONS} --extra-name desk.example"));
    let names = ["b", "desk.example"].map(str::to_owned);
    assert!(tls::is_valid_for_names(&operator.path("secrets/tls/desk/tls.crt"), &names));
}

#[test]
fn a_lost_directory_is_rebuilt_with_its_keys_and_the_operators_settings() {
    for (line, own_file) in [
        (PACKAGE_WITH_BUCKET_OPTIONS, "hosts/a/backups.env"),
        (COMPOSE_OPTIONS, "compose.env"),
        (HELM_OPTIONS, "overrides.yaml"),
    ] {
        let operator = TestOperator::new();
        let storage = operator.write_external_file("s3.env", "AWS_REGION=north\n");
        let ledger = operator.init(&format!("{line} --backup-env {storage}")).directory.deployment.ledger;
        operator.append(own_file, "# mine\n");
        operator.init("");
        let files = [
            BACKUP_KEY_FILE,
            PROVER_KEY_FILE,
            deployment::SECOND_PROVER_KEY_FILE,
            deployment::STORAGE_ENV_FILE,
            "ca.crt",
        ];
        let before = files.map(|file| operator.read(file));
        operator.run_without_offline_directory(|| fs::remove_dir_all(operator.path("")).unwrap());
        assert!(operator.init_error(line).contains("--rebuild"));
        let rebuilt = operator.rebuild("").unwrap().directory.deployment;
        assert_eq!((rebuilt.ledger, rebuilt.initialize_until), (ledger, None));
        assert_eq!(files.map(|file| operator.read(file)), before);
        operator.assert_has_lines(own_file, &["# mine"]);
    }
}

#[test]
fn rebuilding_from_an_earlier_release_needs_the_options_and_the_prover_key() {
    let operator = TestOperator::new();
    let line = "--platform package --hosts a,b,c --no-governors --backups /backups";
    let (ledger, key) = (operator.init(line).directory.deployment.ledger, operator.read(PROVER_KEY_FILE));
    operator.run_without_offline_directory(|| fs::remove_dir_all(operator.path("")).unwrap());
    fs::remove_dir_all(operator.path(offline::OFFLINE_COPIES_DIRECTORY)).unwrap();
    let refusal = |line: &str| operator.rebuild(line).err().unwrap().to_string();
    assert!(refusal(line).contains("full name"));
    let line = format!("{line} --name {ledger}");
    assert!(refusal(&line).contains("copy the deployed key"));
    fs::create_dir_all(operator.path("secrets/keys/prover")).unwrap();
    seams::files::replace_with_mode(&operator.path(PROVER_KEY_FILE), key.as_bytes(), 0o600).unwrap();
    let rebuilt = operator.rebuild(&line).unwrap().directory.deployment;
    assert_eq!((rebuilt.ledger, rebuilt.keep_log, rebuilt.second_prover), (ledger, None, false));
}

#[test]
fn a_rebuild_preserves_the_host_assignment_of_running_members() {
    let adopted = |line, voters: &[(u64, &str)]| {
        let mut deployment = TestOperator::new().init(line).directory.deployment;
        let voters = voters.iter().map(|(id, host)| (*id, format!("{host}:7400"))).collect();
        rebuild::assign_voters_to_hosts(&mut deployment, voters)
            .ok()
            .map(|()| (deployment.node_ids, deployment.hosts.concat()))
    };
    let grown = [(3, "c"), (4, "f"), (5, "d"), (6, "e"), (7, "a")];
    assert_eq!(adopted(PACKAGE_OPTIONS, &grown), Some((vec![7, 4, 3, 5, 6], "afcde".to_owned())));
    assert_eq!(
        adopted(COMPOSE_OPTIONS, &[(1, "node-1"), (3, "node-3"), (4, "node-2")]),
        Some((vec![1, 4, 3], String::new()))
    );
    assert_eq!(adopted(COMPOSE_OPTIONS, &grown), None);
    assert_eq!(adopted(PACKAGE_OPTIONS, &grown[..4]), None);
}

#[test]
fn an_unfinished_rebuild_cannot_become_a_new_ledger() {
    let operator = TestOperator::new();
    operator.init(PACKAGE_WITH_BUCKET_OPTIONS);
    operator.run_without_offline_directory(|| fs::remove_dir_all(operator.path("")).unwrap());
    rebuild::rebuild_from_offline(&operator.path(""), &CommandLine::parse_from(["init"]).options, SystemTime::now())
        .unwrap();
    assert!(operator.init_error(PACKAGE_WITH_BUCKET_OPTIONS).contains("pass --rebuild"));
    operator.rebuild("").unwrap();
}
