//! Tests the settings that limit a process's memory, threads and disk write rate.

use std::fs;

use super::site::TestDeployment;

#[tokio::test]
async fn storage_settings_reach_rocksdb() {
    let site = TestDeployment::new();
    let ([node], _) =
        site.cluster("export SERIATIM_DATA_DIR=node SERIATIM_CACHE_BYTES=7MiB SERIATIM_BACKGROUND_THREADS=5");
    node.stop().await;
    let log = fs::read_to_string(site.path("node/ledger/ledger-1/LOG")).unwrap();
    assert!(log.contains("capacity : 7340032") && log.contains("max_background_jobs: 5"), "{log}");
}

#[test]
fn a_storage_setting_out_of_range_is_rejected_by_name() {
    for flag in ["--cache-bytes", "--background-threads", "--write-bytes-per-second", "--flush-rows"] {
        let output = TestDeployment::new().run(&format!("node --id 1 {flag} 1"));
        assert!(!output.status.success() && String::from_utf8_lossy(&output.stderr).contains(flag), "{output:?}");
    }
}
