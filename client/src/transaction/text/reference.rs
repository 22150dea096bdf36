//! The rule for references: what people cannot tell apart is not a new reference.

use ledger::SettlementReference;
use ledger::note::{REFERENCE_BYTES_MAX, ShortTextSyntax};

use super::{doubtful_character, look_alike, plain_text};

/// Longest text that is read at all, in bytes. A character has at most four, and its plain form at least one.
const WRITTEN_BYTES_MAX: usize = 4 * REFERENCE_BYTES_MAX;

/// A reference as somebody wrote it: the form under which it settles now, and those under which it may have settled before.
///
/// Look for the [earlier](Self::earlier) forms first. If the party has used none of them, use [`Self::for_new`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReferenceForms {
    plain: SettlementReference,
    earlier: Vec<SettlementReference>,
    refusal: Option<ReferenceFault>,
}

/// Why a text is no reference, or no new one.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ReferenceFault {
    /// The ledger does not take it.
    #[error(transparent)]
    Syntax(#[from] ShortTextSyntax),
    /// Nothing of it can be seen.
    #[error("has only blanks and invisible characters")]
    Invisible,
    /// People could take it for another one. The text names the character.
    #[error("has the character {0}: type the reference without it")]
    Doubtful(String),
}

impl std::str::FromStr for ReferenceForms {
    type Err = ReferenceFault;

    /// Fails only if nothing can be stored under the text.
    fn from_str(text: &str) -> Result<Self, ReferenceFault> {
        let written = match text.parse::<SettlementReference>() {
            Err(ShortTextSyntax::TooLong { bytes: ..=WRITTEN_BYTES_MAX, .. }) if !text.is_ascii() => None,
            written => Some(written?),
        };
        let plain = match (plain_text(text), written.clone()) {
            (plain, Some(written)) if text.is_ascii() && plain == text => return Ok(written.into()),
            (plain, _) if plain.is_empty() => Err(ReferenceFault::Invisible),
            (plain, _) => plain.parse::<SettlementReference>().map_err(ReferenceFault::from),
        };
        let refusal = doubtful_character(text).map(ReferenceFault::Doubtful).or_else(|| plain.clone().err());
        let plain = plain.or_else(|fault| written.clone().ok_or(fault))?;
        let earlier = Vec::from_iter(written.filter(|written| *written != plain || refusal.is_some()));
        Ok(Self { plain, earlier, refusal })
    }
}

impl From<SettlementReference> for ReferenceForms {
    /// Exactly this reference, without the rule.
    fn from(plain: SettlementReference) -> Self {
        Self { plain, earlier: Vec::new(), refusal: None }
    }
}

impl ReferenceForms {
    /// Adds references that an earlier release formed for the same settlement. Texts that the ledger does not take are left out.
    #[must_use]
    pub fn with_earlier(mut self, texts: &[String]) -> Self {
        for forms in texts.iter().filter_map(|text| text.parse::<Self>().ok()) {
            for form in forms.all() {
                if *form != self.plain && !self.earlier.contains(form) {
                    self.earlier.push(form.clone());
                }
            }
        }
        self
    }

    /// The forms to look for first. An ordinary reference has none.
    #[must_use]
    pub fn earlier(&self) -> &[SettlementReference] {
        &self.earlier
    }

    /// The form of all texts that look like it, also if it is refused for a new settlement.
    #[must_use]
    pub const fn plain(&self) -> &SettlementReference {
        &self.plain
    }

    /// The first form to look for: the text itself, if the ledger takes it.
    #[must_use]
    pub fn as_written(&self) -> &SettlementReference {
        self.earlier.first().filter(|first| look_alike(first.as_str(), self.plain.as_str())).unwrap_or(&self.plain)
    }

    /// All forms, in the order in which to look for them.
    pub fn all(&self) -> impl Iterator<Item = &SettlementReference> {
        self.earlier.iter().chain(Some(&self.plain).filter(|plain| !self.earlier.contains(plain)))
    }

    /// The form for a new settlement.
    ///
    /// # Errors
    /// If people could take it for another reference, or its plain form is empty or too long.
    pub fn for_new(&self) -> Result<&SettlementReference, ReferenceFault> {
        self.refusal.clone().map_or(Ok(&self.plain), Err)
    }
}
