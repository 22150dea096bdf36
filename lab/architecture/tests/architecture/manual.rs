//! Checks the links in the manual, and the references to it from messages, alerts and scripts.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use pulldown_cmark::{Event, Options, Parser, Tag, TagEnd};

use super::workspace_root;

/// The repository's text files that match a git pathspec, with their contents.
pub(crate) fn tracked_files(pathspec: &str) -> Vec<(PathBuf, String)> {
    let listed = Command::new("git").args(["ls-files", pathspec]).current_dir(workspace_root()).output().unwrap();
    let names = String::from_utf8(listed.stdout).unwrap();
    assert!(!names.is_empty(), "git lists no files for {pathspec}: run the tests in a clone");
    let paths = names.lines().map(|name| workspace_root().join(name));
    paths.filter_map(|path| fs::read_to_string(&path).ok().map(|text| (path, text))).collect()
}

/// Returns the targets of the relative links and images in a Markdown page.
fn links(page: &str) -> Vec<String> {
    let targets = Parser::new_ext(page, Options::ENABLE_TABLES).filter_map(|event| {
        let Event::Start(Tag::Link { dest_url, .. } | Tag::Image { dest_url, .. }) = event else { return None };
        Some(dest_url.into_string())
    });
    targets.filter(|target| !target.contains("://")).collect()
}

/// The anchors that GitHub generates for a page's headings.
fn anchors(page: &str) -> Vec<String> {
    let mut events = Parser::new_ext(page, Options::ENABLE_TABLES);
    let mut anchors = Vec::new();
    while events.any(|event| matches!(event, Event::Start(Tag::Heading { .. }))) {
        let mut anchor = String::new();
        for event in events.by_ref().take_while(|event| !matches!(event, Event::End(TagEnd::Heading(_)))) {
            if let Event::Text(text) | Event::Code(text) = event {
                anchor += &text.to_lowercase().replace(' ', "-");
            }
        }
        anchor.retain(|letter| letter.is_alphanumeric() || "-_".contains(letter));
        anchors.push(anchor);
    }
    anchors
}

fn link_resolves(page: &Path, link: &str) -> bool {
    let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
    let target = if file.is_empty() { page.to_owned() } else { page.with_file_name(file) };
    if anchor.is_empty() {
        return target.exists();
    }
    fs::read_to_string(target).is_ok_and(|text| anchors(&text).iter().any(|found| found == anchor))
}

#[test]
fn missing_pages_and_headings_are_detected() {
    let readme = workspace_root().join("README.md");
    let found = links("[a](#limits) [b](LICENSE) [c](#missing) ![d](missing.png) `[e](code)`");
    assert_eq!(
        found.iter().map(|link| link_resolves(&readme, link)).collect::<Vec<_>>(),
        [true, true, false, false]
    );
    assert_eq!(anchors("## 1. Run `./demo`\n```sh\n# comment\n```\n"), ["1-run-demo"]);
}

#[test]
fn every_link_resolves() {
    let mut broken = Vec::new();
    for (path, page) in tracked_files("*.md") {
        let unresolved = links(&page).into_iter().filter(|link| !link_resolves(&path, link));
        broken.extend(unresolved.map(|link| format!("{}: {link}", path.display())));
    }
    assert!(broken.is_empty(), "{broken:#?}");
}

#[test]
fn every_page_that_the_source_mentions_exists() {
    let readme = workspace_root().join("README.md");
    let mut broken = Vec::new();
    for (path, text) in tracked_files(":!*/released/*") {
        let words = text.split(|letter: char| !letter.is_ascii_alphanumeric() && !"/-_.#".contains(letter));
        let pages = words.filter(|word| word.starts_with("docs/") && word.contains(".md"));
        let unresolved = pages.filter(|page| !link_resolves(&readme, page.trim_end_matches('.')));
        broken.extend(unresolved.map(|page| format!("{}: {page}", path.display())));
    }
    assert!(broken.is_empty(), "{broken:#?}");
}

#[test]
fn the_readme_links_to_every_page() {
    let readme = fs::read_to_string(workspace_root().join("README.md")).unwrap();
    let linked: Vec<PathBuf> = links(&readme).iter().map(|link| workspace_root().join(link)).collect();
    for (path, _) in tracked_files("docs/*.md") {
        assert!(linked.iter().any(|link| path.starts_with(link)), "{} is not in the index", path.display());
    }
}

#[test]
fn the_readme_is_short() {
    let word_count = fs::read_to_string(workspace_root().join("README.md")).unwrap().split_whitespace().count();
    assert!(word_count <= 900, "{word_count} words: move details to the manual");
}
