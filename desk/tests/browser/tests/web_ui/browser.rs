//! A test fixture that starts `seriatim dev` and opens its web UI in a browser.

use std::io::{BufRead, BufReader};
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use serde_json::json;
use tempfile::TempDir;
use thirtyfour::prelude::*;

/// The time limit for each wait, which is longer than any successful operation takes.
const TIMEOUT: Duration = Duration::from_secs(120);
const WIDTHS: [u32; 3] = [1280, 800, 375];

pub fn seriatim_command() -> Command {
    Command::new(std::env::var_os("SERIATIM_PROGRAM").expect("desk/tests/browser/run names the program"))
}

/// A child process that is killed, with its own children, when dropped.
struct ProcessGroup(Child);

impl ProcessGroup {
    /// Starts a process and waits for an output line that starts with `beginning`. Returns the process and the rest of
    /// that line.
    fn start(command: &mut Command, beginning: &str) -> (Self, String) {
        let mut child = command.process_group(0).stdout(Stdio::piped()).spawn().unwrap();
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines().map_while(Result::ok);
        let group = Self(child);
        let rest = lines.find_map(|line| line.strip_prefix(beginning).map(str::to_owned)).unwrap();
        std::thread::spawn(|| lines.count());
        (group, rest)
    }
}

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        Command::new("pkill").args(["-KILL", "-P", &self.0.id().to_string()]).status().unwrap();
        Command::new("pkill").args(["-KILL", "-g", &self.0.id().to_string()]).status().unwrap();
        self.0.wait().unwrap();
    }
}

pub struct Browser {
    pub driver: WebDriver,
    address: String,
    cluster: Option<ProcessGroup>,
    _chromedriver: ProcessGroup,
    directory: TempDir,
}

impl Browser {
    /// Starts a cluster and a browser, and opens the URL that the cluster prints.
    pub async fn open() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let (cluster, link) = start_cluster(directory.path());
        let started = "ChromeDriver was started successfully on port ";
        let mut chromedriver = Command::new("chromedriver");
        let (chromedriver, port) =
            ProcessGroup::start(chromedriver.arg("--port=0").env("TMPDIR", directory.path()), started);
        let mut chrome = DesiredCapabilities::chrome();
        let quiet = [
            "--disable-quic",
            "--no-first-run",
            "--disable-background-networking",
            "--disable-component-update",
            "--disable-sync",
        ];
        // chromium does not start as root with its sandbox
        let as_root = (directory.path().metadata().unwrap().uid() == 0).then_some("--no-sandbox");
        for argument in
            ["--headless", "--disable-gpu", "--window-size=1280,900"].into_iter().chain(quiet).chain(as_root)
        {
            chrome.add_arg(argument).unwrap();
        }
        chrome.add_experimental_option("prefs", json!({ "download.default_directory": directory.path() })).unwrap();
        chrome.set("goog:loggingPrefs", json!({ "browser": "ALL" })).unwrap();
        let driver = WebDriver::new(format!("http://127.0.0.1:{}", port.trim_end_matches('.')), chrome).await.unwrap();
        driver.goto(&link).await.unwrap();
        let address = link.split_once("/#").unwrap().0.to_owned();
        let browser = Self { driver, address, cluster: Some(cluster), _chromedriver: chromedriver, directory };
        browser.wait_for_text("h1", "Today").await;
        browser
    }

    /// Opens the web UI and creates the example data: Alice's dollars and Bob's bonds.
    pub async fn with_example() -> Self {
        let browser = Self::open().await;
        browser.click("#example").await;
        browser.wait_for_text("#attention", "Nothing needs attention").await;
        browser.follow("Blotter").await;
        browser.wait_for_text("#positions", "1000000 BOND").await;
        browser
    }

    /// Closes the browser, after checking that no script has failed and that the content security policy has blocked
    /// nothing.
    pub async fn close(self) {
        let complaints = self.driver.get_log("browser").await.unwrap();
        let is_ours = |text: &&str| !text.contains("Failed to load resource") && !text.contains("[DOM]");
        assert_eq!(complaints.iter().map(|entry| entry.message.as_str()).filter(is_ours).collect::<Vec<_>>(), [""; 0]);
        self.driver.clone().quit().await.unwrap();
    }

    pub fn stop_cluster(&mut self) {
        self.cluster = None;
    }

    pub fn restart_cluster(&mut self) {
        self.cluster = Some(start_cluster(self.directory.path()).0);
    }

    pub fn kill_node(&self, node: &str) {
        let parent = self.cluster.as_ref().unwrap().0.id().to_string();
        let killed =
            Command::new("pkill").args(["-KILL", "-P", &parent, "-f", &format!(" node .*--id {node} ")]).status();
        assert!(killed.unwrap().success());
    }

    pub fn file(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    pub async fn downloaded(&self, name: &str) -> PathBuf {
        eventually(name, async || {
            Some(self.file(name)).filter(|file| file.metadata().is_ok_and(|it| it.len() > 0)).ok_or_else(String::new)
        })
        .await
    }

    pub async fn navigate(&self, path: &str) {
        self.driver.goto(format!("{}{path}", self.address)).await.unwrap();
    }

    /// Clicks an element, retrying if a screen update has just replaced it.
    pub async fn click(&self, selector: &str) {
        self.click_by(By::Css(selector)).await;
    }

    pub async fn follow(&self, link: &str) {
        self.click_by(By::LinkText(link)).await;
    }

    async fn click_by(&self, by: By) {
        let click = async || self.driver.find(by.clone()).await?.click().await;
        eventually(&by.to_string(), async || click().await.map_err(|fault| fault.to_string())).await;
    }

    /// Sets the text fields and drop-down lists with these ids.
    pub async fn fill(&self, fields: &[(&str, &str)]) {
        for (id, text) in fields {
            let field =
                eventually(id, async || self.driver.find(By::Id(*id)).await.map_err(|fault| fault.to_string())).await;
            if field.tag_name().await.unwrap() == "select" {
                self.click(&format!("#{id} option[value='{text}']")).await;
            } else {
                field.clear().await.unwrap();
                field.send_keys(*text).await.unwrap();
            }
        }
    }

    /// Fills in a form and submits it by pressing Enter in the last field.
    pub async fn send(&self, fields: &[(&str, &str)]) {
        self.fill(fields).await;
        self.driver.active_element().await.unwrap().send_keys(Key::Enter).await.unwrap();
    }

    /// Waits for a review screen that contains `words`, and confirms it.
    pub async fn confirm(&self, words: &str) {
        self.wait_for_text("#review", words).await;
        self.click("#confirm").await;
    }

    /// Waits until the first element that matches `selector` contains the given text, and returns the element's full
    /// text.
    pub async fn wait_for_text(&self, selector: &str, wanted: &str) -> String {
        eventually(&format!("{wanted:?} in {selector}"), async || match self.text(selector).await {
            Some(text) if text.contains(wanted) => Ok(text),
            _ => Err(self.text("body").await.unwrap_or_default()),
        })
        .await
    }

    async fn text(&self, selector: &str) -> Option<String> {
        self.driver.find(By::Css(selector)).await.ok()?.text().await.ok()
    }

    /// Checks that the screen fits each width and is accessible. Saves screenshots if `SERIATIM_PICTURES` is set.
    pub async fn check_layout(&self, name: &str) {
        let unnamed = "return [...document.querySelectorAll('input:not([type=hidden]), select')].filter((it) => !it.labels.length && !it.ariaLabel).length";
        assert_eq!(self.evaluate(unnamed).await, 0, "{name}");
        let axe =
            std::fs::read_to_string(std::env::var_os("SERIATIM_AXE").expect("desk/tests/browser/run installs axe"));
        self.driver.execute(axe.unwrap(), []).await.unwrap();
        for (width, scheme) in WIDTHS.into_iter().flat_map(|width| [(width, "light"), (width, "dark")]) {
            self.devtools(
                "Emulation.setEmulatedMedia",
                json!({ "features": [{ "name": "prefers-color-scheme", "value": scheme }] }),
            )
            .await;
            let size = |height| json!({ "width": width, "height": height, "deviceScaleFactor": 1, "mobile": false });
            self.devtools("Emulation.setDeviceMetricsOverride", size(200)).await;
            let height = self.evaluate("return document.documentElement.scrollHeight").await;
            self.devtools("Emulation.setDeviceMetricsOverride", size(height.min(2_400))).await;
            assert!(
                self.evaluate("return document.documentElement.scrollWidth").await <= u64::from(width),
                "{name} at {width}"
            );
            // These two combinations cover both layouts and both colour schemes.
            if [(1280, "light"), (375, "dark")].contains(&(width, scheme)) {
                assert_eq!(self.serious_violations().await, json!([]), "{name} at {width}");
            }
            if let Some(directory) = std::env::var_os("SERIATIM_PICTURES") {
                self.driver
                    .screenshot(&Path::new(&directory).join(format!("{name}-{width}-{scheme}.png")))
                    .await
                    .unwrap();
            }
        }
        self.devtools("Emulation.clearDeviceMetricsOverride", json!({})).await;
    }

    async fn serious_violations(&self) -> serde_json::Value {
        let script = "const { violations } = await axe.run({ preload: false, resultTypes: ['violations'] });
            const serious = violations.filter(({ impact }) => ['serious', 'critical'].includes(impact));
            return serious.map(({ help, nodes }) => `${help}: ${nodes[0].html} ${nodes[0].failureSummary}`);";
        self.driver.execute(format!("return (async () => {{ {script} }})()"), []).await.unwrap().json().clone()
    }

    pub async fn evaluate(&self, script: &str) -> u64 {
        self.driver.execute(script, []).await.unwrap().json().as_u64().unwrap()
    }

    pub async fn devtools(&self, command: &str, parameters: serde_json::Value) {
        self.driver.cdp().send_raw(command, parameters).await.unwrap();
    }
}

fn start_cluster(directory: &Path) -> (ProcessGroup, String) {
    ProcessGroup::start(
        seriatim_command().args(["dev", "--validators", "1", "--data-dir"]).arg(directory.join("ledger")),
        "open ",
    )
}

async fn eventually<T>(what: &str, attempt: impl AsyncFn() -> Result<T, String>) -> T {
    let began = Instant::now();
    loop {
        match attempt().await {
            Ok(done) => return done,
            Err(last) => assert!(began.elapsed() < TIMEOUT, "waited in vain for {what}:\n{last}"),
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}
