//! What became of a line, and the answer file that is made of these reports.

use bytes::Bytes;
use futures::{Stream, StreamExt, stream};
use proto::Problem;
use rest::{HttpFailure, ProblemDetails};
use serde::{Serialize, Serializer};
use trades::{AnswerWriter, FileReview, LineOutcome, LineStatus, UnreadableFile};
use utoipa::ToSchema;

use super::spool::{SpoolReader, SpooledFile};
use super::{off_the_runtime, spool_failed};
use crate::record::SettlementStatus;
use crate::view::SettlementView;

/// Reports that are written together at most.
const REPORTS_TOGETHER: usize = 256;

/// What became of one line of a file.
#[derive(Debug, Serialize, ToSchema)]
pub struct LineReport {
    /// The line of the file on which it begins, from 1.
    pub line: u64,
    /// The reference under which it settles.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reference: Option<String>,
    /// What it asks for, in one sentence. Absent if it was not understood.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub understood: Option<String>,
    /// `understood` (in a dry run), `settled`, `open`, `not due` or `failed`. A withdrawal or rejection that was carried out
    /// is `settled`.
    #[serde(serialize_with = "status_name")]
    #[schema(value_type = String)]
    pub status: LineStatus,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) settlement: Option<SettlementView>,
    /// Known only in a dry run.
    #[serde(skip)]
    pub(crate) has_settled_before: bool,
    /// Why it has failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problem: Option<Box<ProblemDetails>>,
}

fn status_name<S: Serializer>(status: &LineStatus, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(status.name())
}

impl LineReport {
    /// What was understood and what is wrong, as one text.
    #[must_use]
    pub fn detail(&self) -> String {
        let parts = [self.understood.as_deref(), self.problem.as_ref().map(|problem| problem.detail.as_str())];
        parts.into_iter().flatten().collect::<Vec<_>>().join(": ")
    }

    fn outcome(&self) -> LineOutcome {
        LineOutcome {
            status: self.status,
            detail: self.detail(),
            code: self.problem.as_ref().map(|problem| problem.code),
            is_unknown: self.problem.as_ref().is_some_and(|problem| problem.is_unknown()),
            transaction: self.settlement.as_ref().map(|it| (it.transaction.clone(), it.time.clone())),
        }
    }

    pub(super) const fn new(line: u64, reference: Option<String>) -> Self {
        Self {
            line,
            reference,
            understood: None,
            status: LineStatus::Understood,
            settlement: None,
            has_settled_before: false,
            problem: None,
        }
    }

    pub(super) fn remark(&mut self, remark: &str) {
        self.understood = self.understood.take().map(|sentence| format!("{sentence} ({remark})"));
    }

    pub(super) fn reached(&mut self, settlement: SettlementView) {
        self.status = if settlement.status == SettlementStatus::Open { LineStatus::Open } else { LineStatus::Settled };
        self.settlement = Some(settlement);
    }

    pub(super) fn not_due(mut self, remark: &str) -> Self {
        self.remark(remark);
        Self { status: LineStatus::NotDue, ..self }
    }

    /// It keeps a settlement that it has reached, such as the proposal of a trade whose acceptance fails.
    pub(super) fn failed(mut self, failure: HttpFailure) -> Self {
        if self.status == LineStatus::Open {
            self.remark("its proposal stays open");
        }
        Self { status: LineStatus::Failed, problem: Some(failure.0), ..self }
    }
}

/// Writes the answer to a file, as a file of the same kind.
#[derive(Debug)]
pub struct FileAnswer {
    /// With its charset, for `Content-Type`.
    pub media_type: String,
    /// `csv` or `xml`.
    pub extension: &'static str,
    /// `None` after a failure.
    writer: Option<Box<AnswerWriter<SpoolReader>>>,
}

impl FileAnswer {
    pub(super) fn new(review: &FileReview, file: &SpooledFile) -> Result<Self, UnreadableFile> {
        let writer = Some(Box::new(review.answer(file.reader())?));
        Ok(Self { media_type: review.media_type(), extension: review.extension(), writer })
    }

    /// The next bytes of the answer. It has to get every report, in their order.
    ///
    /// # Errors
    /// If the disk fails.
    pub async fn add(&mut self, reports: &[LineReport]) -> Result<Bytes, Problem> {
        let outcomes: Vec<LineOutcome> = reports.iter().map(LineReport::outcome).collect();
        let mut writer = self.writer.take().ok_or_else(|| spool_failed("an earlier part of the answer has failed"))?;
        let (bytes, writer) = off_the_runtime(move || {
            let mut bytes = Vec::new();
            (outcomes.iter().try_for_each(|outcome| writer.line(outcome, &mut bytes)).map(|()| bytes), writer)
        })
        .await?;
        let bytes = bytes.map_err(spool_failed)?;
        self.writer = Some(writer);
        Ok(bytes.into())
    }

    /// The last bytes of the answer.
    ///
    /// # Errors
    /// If the disk fails.
    pub async fn finish(self) -> Result<Bytes, Problem> {
        let writer = self.writer.ok_or_else(|| spool_failed("an earlier part of the answer has failed"))?;
        let written = off_the_runtime(move || {
            let mut bytes = Vec::new();
            writer.finish(&mut bytes).map(|()| bytes.into())
        });
        written.await?.map_err(spool_failed)
    }

    /// The whole answer, as the reports come. An error is its last item.
    pub(crate) fn of(
        self,
        reports: impl Stream<Item = Result<LineReport, Problem>> + Send + Unpin + 'static,
    ) -> impl Stream<Item = Result<Bytes, Problem>> + Send + 'static {
        stream::try_unfold(Some((self, reports.ready_chunks(REPORTS_TOGETHER))), |state| async move {
            let Some((mut answer, mut reports)) = state else { return Ok(None) };
            let Some(next) = reports.next().await else { return Ok(Some((answer.finish().await?, None))) };
            let bytes = answer.add(&next.into_iter().collect::<Result<Vec<_>, _>>()?).await?;
            Ok(Some((bytes, Some((answer, reports)))))
        })
    }
}
