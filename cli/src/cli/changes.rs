//! `seriatim changes` prints the SDK's events as JSON lines. It reads from the nodes, and from the archive for the
//! history that they no longer have.

use std::collections::BTreeSet;
use std::io::{self, IsTerminal, Write};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, bail};
use client::internal::{ArchivedEvents, ledger_over};
use client::settle::{self, Cursor, ErrorKind, Event, Events, Ledger};
use client::{Client, Consistency};
use desk_engine::ChangeView;
use indicatif::ProgressBar;
use ledger::Party;
use ledger::policy::ReadCredential;
use proto::ProblemKind;
use tokio::time::{Instant, sleep};

use super::backups::{ArchiveSource, ArchiveSourceArguments};
use super::endpoints::{Endpoints, EndpointsWithLedgerName};
use super::progress;

/// The minimum time between two lines that only advance the cursor.
const CURSOR_LINE_INTERVAL: Duration = Duration::from_secs(5);
/// The pause before `--follow` reads the archive again, or retries after an outage.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The failures that `--follow` does not retry, because they need a new certificate or credential.
const REFUSALS: [ProblemKind; 2] = [ProblemKind::Unauthenticated, ProblemKind::CertificateRefused];

#[derive(Debug, clap::Args)]
#[command(after_help = "Each line has a `cursor`. A line without a `party` only advances it. To load the lines into \
    PostgreSQL exactly once, see docs/applications/change-feed.md.")]
pub(super) struct ChangesArguments {
    /// Print only the changes of this party, given as an address. May be repeated [default: all parties]
    #[arg(long = "party", value_name = "ADDRESS", value_delimiter = ',')]
    parties: Vec<Party>,
    /// Resume after the cursor of an earlier line [default: start at the first batch]
    #[arg(long, value_name = "CURSOR")]
    after: Option<String>,
    /// Keep printing new changes, instead of exiting at the end of the log
    #[arg(long)]
    follow: bool,
    /// File with the parties' read credentials for a private ledger, one per line, from `seriatim wallet pass`
    #[arg(long, value_name = "FILE", requires = "parties")]
    passes: Option<PathBuf>,
    #[command(flatten)]
    archive: ArchiveSourceArguments,
    /// Read only the archive, without contacting a node
    #[arg(long, requires = "archive")]
    offline: bool,
    #[command(flatten)]
    endpoints: EndpointsWithLedgerName,
    /// Has no effect, because the output is always JSON
    #[arg(long)]
    json: bool,
}

struct Feed {
    /// The parties to follow. If empty, all parties are followed.
    parties: BTreeSet<Party>,
    should_follow: bool,
    /// The position that the feed has reached.
    cursor: Option<Cursor>,
    printed_cursor: Option<Cursor>,
    printed_at: Instant,
    progress: ProgressBar,
}

pub(super) async fn run(arguments: ChangesArguments) -> anyhow::Result<ExitCode> {
    let ChangesArguments { parties, after, follow, passes, archive, offline, endpoints, .. } = arguments;
    let cursor: Option<Cursor> = after.map(|text| text.parse()).transpose().context("--after is invalid")?;
    let credentials = passes.map(read_credentials).transpose()?.unwrap_or_default();
    let connect = async {
        let client = Endpoints::from(endpoints).client_builder()?.connect()?;
        for credential in credentials {
            let (party, expiry) = (credential.content.party.address(), credential.content.valid_until);
            anyhow::ensure!(
                expiry > client.now(),
                "the credential of {party} has expired: renew it with `seriatim wallet pass`"
            );
            client.add_read_credential(credential)?;
        }
        anyhow::Ok(client)
    };
    let mut archive = archive.open().await?;
    let nodes = match &mut archive {
        Some(archive) => archive.connect(offline, connect).await.map(|()| archive.nodes().cloned())?,
        None => Some(connect.await?),
    };
    let mut feed = Feed {
        parties: parties.into_iter().collect(),
        should_follow: follow,
        printed_cursor: cursor.clone(),
        cursor,
        printed_at: Instant::now(),
        progress: ProgressBar::hidden(),
    };
    let result = feed.read(nodes, archive.as_ref()).await;
    feed.progress.finish_and_clear();
    match result.and(feed.print_cursor()) {
        Err(fault) if fault.downcast_ref::<io::Error>().is_some_and(|it| it.kind() == io::ErrorKind::BrokenPipe) => {
            Ok(ExitCode::FAILURE)
        }
        result => result.map(|()| ExitCode::SUCCESS),
    }
}

fn read_credentials(file: PathBuf) -> anyhow::Result<Vec<ReadCredential>> {
    let read = || {
        let text = seams::files::read_text(&file)?;
        let credentials: Vec<_> =
            text.trim_start_matches('\u{feff}').split_whitespace().map(str::parse).collect::<Result<_, _>>()?;
        anyhow::ensure!(!credentials.is_empty(), "the file is empty: add the output of `seriatim wallet pass`");
        Ok(credentials)
    };
    read().with_context(|| format!("cannot read the credentials in {}", file.display()))
}

impl Feed {
    async fn read(&mut self, nodes: Option<Client>, archive: Option<&ArchiveSource>) -> anyhow::Result<()> {
        let Some(client) = nodes else {
            let archive = archive.context("there is neither a node nor an archive")?;
            return self.read_archive(archive, None).await;
        };
        let head = client.position(Consistency::Linearizable).await?;
        let ledger = ledger_over(client);
        let end = (!self.should_follow).then(|| ledger.cursor_at(&head));
        if end.is_some() && io::stderr().is_terminal() && !io::stdout().is_terminal() {
            self.progress = progress::new_bar("Reading changes", "batches");
            self.progress.set_length(head.batch);
        }
        if let Some(source) = archive {
            self.archived_events(source, Some(&ledger)).check_ledger(&source.contents().await?).await?;
        }
        loop {
            let Err(error) = self.read_nodes(&ledger, end.as_ref()).await? else { return Ok(()) };
            match (error.kind(), archive) {
                (ErrorKind::Unavailable, _)
                    if self.should_follow && !REFUSALS.iter().any(|it| it.code() == error.code()) =>
                {
                    eprintln!("warning: retrying: {error}");
                    sleep(POLL_INTERVAL).await;
                }
                (ErrorKind::Pruned | ErrorKind::Restored, Some(archive)) => {
                    self.continue_from_archive(archive, &ledger, &error).await?;
                }
                (ErrorKind::Pruned | ErrorKind::Restored, None) => {
                    bail!(
                        "{error}\n  What to do: pass --archive, or see docs/applications/change-feed.md#pruning-and-restores"
                    )
                }
                _ => return Err(error.into()),
            }
        }
    }

    /// Reads the archive after the nodes have refused the cursor with `error`. Fails unless that advances the cursor.
    async fn continue_from_archive(
        &mut self,
        source: &ArchiveSource,
        nodes: &Ledger,
        error: &settle::Error,
    ) -> anyhow::Result<()> {
        const OUTDATED: &str = "the nodes have pruned beyond the end of the archive: pass the repository that the backup \
            process writes now";
        let (events, contents, before) =
            (self.archived_events(source, Some(nodes)), source.contents().await?, self.cursor.clone());
        anyhow::ensure!(events.check_ledger(&contents).await?, "{error}\n  What to do: {OUTDATED}");
        let result = self.read_archive(source, Some(nodes)).await;
        let is_restored = error.kind() == ErrorKind::Restored;
        match result {
            Ok(()) if self.cursor != before && is_restored => {
                eprintln!("warning: the ledger was restored, but has kept every change up to the cursor");
                Ok(())
            }
            result if self.cursor != before => result,
            Err(fault) if !is_restored => Err(fault),
            Ok(()) if !is_restored => bail!("{error}\n  What to do: {OUTDATED}"),
            Ok(()) => bail!("{error}\n  What to do: pass the restored ledger's new repository with --archive"),
            Err(fault) => bail!(
                "{error}\n  The archive cannot continue from the cursor either: {fault}\n  What to do: if the restore has \
                 undone changes, delete your lines after batch {}, and resume from the last one that remains",
                events.last_surviving_batch(&contents)
            ),
        }
    }

    fn archived_events<'a>(&self, source: &'a ArchiveSource, nodes: Option<&'a Ledger>) -> ArchivedEvents<'a> {
        ArchivedEvents::new(&*source.archive, nodes, self.parties.clone(), self.cursor.clone())
    }

    /// Prints the changes up to `end`. The inner result is that of the ledger, and the outer one that of the output.
    async fn read_nodes(&mut self, ledger: &Ledger, end: Option<&Cursor>) -> anyhow::Result<Result<(), settle::Error>> {
        if let Some(cursor) = self.cursor.as_ref().filter(|it| end.is_some_and(|end| end.is_reached_at(Some(it)))) {
            return Ok(ledger.resume(cursor).await.map(drop));
        }
        let events = match self.parties.is_empty() {
            true => ledger.follow_all(self.cursor.clone()),
            false => ledger.follow(self.parties.iter().copied(), self.cursor.clone())?,
        };
        let mut events = end.cloned().into_iter().fold(events, Events::until);
        loop {
            match events.next_events(usize::MAX).await {
                Ok(Some(page)) => self.print(&page, events.cursor())?,
                Ok(None) => return Ok(Ok(())),
                Err(error) => return Ok(Err(error)),
            }
        }
    }

    /// Prints the changes up to the end of the archive. With `--follow` and no nodes, then waits for more.
    async fn read_archive(&mut self, source: &ArchiveSource, nodes: Option<&Ledger>) -> anyhow::Result<()> {
        let mut events = self.archived_events(source, nodes);
        loop {
            let contents = source.contents().await?;
            while let Some(page) = events.next_page(&contents).await? {
                self.print(&page, events.cursor())?;
            }
            if nodes.is_some() || !self.should_follow {
                return Ok(());
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    fn print(&mut self, events: &[Event], cursor: Option<Cursor>) -> anyhow::Result<()> {
        let mut lines = Vec::new();
        for event in events {
            let Some(view) = ChangeView::new(event, Party::address) else { continue };
            serde_json::to_writer(&mut lines, &view)?;
            lines.push(b'\n');
            (self.printed_cursor, self.printed_at) = (Some(event.cursor().clone()), Instant::now());
            self.progress.set_position(event.settlement().batch().unwrap_or_default());
        }
        io::stdout().write_all(&lines)?;
        self.cursor = cursor;
        if self.printed_at.elapsed() >= CURSOR_LINE_INTERVAL { self.print_cursor() } else { Ok(()) }
    }

    /// Prints the cursor if it has advanced, so that an idle consumer's position is not pruned.
    fn print_cursor(&mut self) -> anyhow::Result<()> {
        if let Some(cursor) = self.cursor.as_ref().filter(|_| self.cursor != self.printed_cursor) {
            writeln!(io::stdout(), "{}", serde_json::json!({ "cursor": cursor.to_string() }))?;
            (self.printed_cursor, self.printed_at) = (self.cursor.clone(), Instant::now());
        }
        Ok(())
    }
}
