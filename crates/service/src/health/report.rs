//! The result of all health checks of a process at one point in time.

use serde::Serialize;

/// The severity of a health condition, which determines whether the readiness probe fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Severity {
    /// The process can serve, but needs an operator's attention.
    Warning,
    /// The process cannot serve. Its readiness probe fails; its liveness and startup probes are not affected.
    NotReady,
}

impl Severity {
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Warning => "warning",
            Self::NotReady => "not_ready",
        }
    }
}

/// An active health condition, such as a full disk or an expiring certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct HealthCondition<'a> {
    /// A stable identifier in snake case, used as a metric label.
    pub name: &'static str,
    /// The condition's effect on readiness.
    pub severity: Severity,
    /// A message that gives the condition's cause and remedy. It is served without authentication, so it must not
    /// contain ledger data.
    pub message: &'a str,
}

/// The results of a process's health checks, including both active and inactive conditions.
#[derive(Debug, Clone, Default)]
pub struct HealthReport(Vec<(&'static str, Severity, Option<String>)>);

impl HealthReport {
    /// Adds a health condition that fails the readiness probe while active. The condition is active if `message` is
    /// `Some`.
    pub fn add_not_ready_condition(&mut self, name: &'static str, message: Option<String>) {
        self.0.push((name, Severity::NotReady, message));
    }

    /// Adds a health condition that raises a warning without affecting readiness. The condition is active if `message`
    /// is `Some`.
    pub fn add_warning_condition(&mut self, name: &'static str, message: Option<String>) {
        self.0.push((name, Severity::Warning, message));
    }

    /// The active conditions, in the order in which they were added.
    pub fn active_conditions(&self) -> impl Iterator<Item = HealthCondition<'_>> {
        self.0.iter().filter_map(|(name, severity, message)| {
            Some(HealthCondition { name, severity: *severity, message: message.as_deref()? })
        })
    }

    /// Returns the active conditions that make the readiness probe fail.
    pub fn active_not_ready_conditions(&self) -> impl Iterator<Item = HealthCondition<'_>> {
        self.active_conditions().filter(|condition| condition.severity == Severity::NotReady)
    }

    /// Whether the process can serve.
    pub fn is_ready(&self) -> bool {
        self.active_not_ready_conditions().next().is_none()
    }

    /// Every checked condition, and whether it is active.
    pub(crate) fn all_conditions(&self) -> impl Iterator<Item = (&'static str, Severity, bool)> {
        self.0.iter().map(|(name, severity, message)| (*name, *severity, message.is_some()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_active_not_ready_condition_fails_readiness() {
        let mut report = HealthReport::default();
        report.add_not_ready_condition("inactive", None);
        report.add_warning_condition("warned", Some("look".to_owned()));
        assert!(report.is_ready());
        report.add_not_ready_condition("broken", Some("fix".to_owned()));
        assert!(!report.is_ready());
        assert_eq!(
            report.active_conditions().map(|condition| condition.name).collect::<Vec<_>>(),
            ["warned", "broken"]
        );
    }
}
