//! Normalisation of references, so that references that look identical count as the same reference.

use ledger::SettlementReference;
use ledger::note::{REFERENCE_BYTES_MAX, ShortTextSyntax};

use super::{find_disallowed_character, look_alike, plain_text};

/// The maximum input length before normalisation, in bytes. Normalisation can shrink a four-byte character to one byte.
const INPUT_BYTES_MAX: usize = 4 * REFERENCE_BYTES_MAX;

/// The spellings of a user-supplied reference: the normalised form for new settlements, and any legacy forms under
/// which it may already have settled.
///
/// Look up the legacy forms on the ledger first. If the party has used none of them, settle under the reference that
/// [`Self::for_new`] returns.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReferenceForms {
    normalised_form: SettlementReference,
    legacy_forms: Vec<SettlementReference>,
    validation_error: Option<ReferenceFault>,
}

/// The reason why a string is not a valid reference, or cannot be used for a new settlement.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ReferenceFault {
    /// The reference breaks the ledger's syntax rules.
    #[error(transparent)]
    Syntax(#[from] ShortTextSyntax),
    /// The reference consists only of whitespace and invisible characters.
    #[error("has only blanks and invisible characters")]
    Invisible,
    /// The reference contains a character that could make it be mistaken for another reference. The string describes
    /// that character.
    #[error("has the character {0}: type the reference without it")]
    Doubtful(String),
}

impl std::str::FromStr for ReferenceForms {
    type Err = ReferenceFault;

    /// Parses a reference. Fails only if no form of the text can exist on the ledger.
    fn from_str(text: &str) -> Result<Self, ReferenceFault> {
        let original = match text.parse::<SettlementReference>() {
            Err(ShortTextSyntax::TooLong { bytes: ..=INPUT_BYTES_MAX, .. }) if !text.is_ascii() => None,
            original => Some(original?),
        };
        let normalised_reference = match (plain_text(text), original.clone()) {
            (normalised_reference, Some(original)) if text.is_ascii() && normalised_reference == text => {
                return Ok(original.into());
            }
            (normalised_reference, _) if normalised_reference.is_empty() => Err(ReferenceFault::Invisible),
            (normalised_reference, _) => {
                normalised_reference.parse::<SettlementReference>().map_err(ReferenceFault::from)
            }
        };
        let refusal = find_disallowed_character(text)
            .map(ReferenceFault::Doubtful)
            .or_else(|| normalised_reference.clone().err());
        let normalised_reference = normalised_reference.or_else(|fault| original.clone().ok_or(fault))?;
        let legacy_references =
            Vec::from_iter(original.filter(|original| *original != normalised_reference || refusal.is_some()));
        Ok(Self { normalised_form: normalised_reference, legacy_forms: legacy_references, validation_error: refusal })
    }
}

impl From<SettlementReference> for ReferenceForms {
    /// Uses the reference exactly as given, without normalisation.
    fn from(plain: SettlementReference) -> Self {
        Self { normalised_form: plain, legacy_forms: Vec::new(), validation_error: None }
    }
}

impl ReferenceForms {
    /// Adds references that an earlier release derived for the same settlement. Strings that are not valid references
    /// are skipped.
    #[must_use]
    pub fn with_earlier(mut self, texts: &[String]) -> Self {
        for forms in texts.iter().filter_map(|text| text.parse::<Self>().ok()) {
            for form in forms.all() {
                if *form != self.normalised_form && !self.legacy_forms.contains(form) {
                    self.legacy_forms.push(form.clone());
                }
            }
        }
        self
    }

    /// Returns the legacy spellings under which the reference may already have settled, which must be looked up first.
    /// An ordinary reference has none.
    #[must_use]
    pub fn earlier(&self) -> &[SettlementReference] {
        &self.legacy_forms
    }

    /// The normalised form, which all look-alike references share. It is available even if the reference is refused for
    /// new settlements.
    #[must_use]
    pub const fn plain(&self) -> &SettlementReference {
        &self.normalised_form
    }

    /// The reference as originally written if that is valid on the ledger, or else its normalised form. Look up this
    /// form first.
    #[must_use]
    pub fn as_written(&self) -> &SettlementReference {
        self.legacy_forms
            .first()
            .filter(|first| look_alike(first.as_str(), self.normalised_form.as_str()))
            .unwrap_or(&self.normalised_form)
    }

    /// Returns every spelling of the reference in lookup order: the legacy forms, then the normalised form.
    pub fn all(&self) -> impl Iterator<Item = &SettlementReference> {
        self.legacy_forms.iter().chain(Some(&self.normalised_form).filter(|plain| !self.legacy_forms.contains(plain)))
    }

    /// Returns the normalised reference to use for a new settlement.
    ///
    /// # Errors
    /// If the reference could be mistaken for another, or its normalised form is empty or too long.
    pub fn for_new(&self) -> Result<&SettlementReference, ReferenceFault> {
        self.validation_error.clone().map_or(Ok(&self.normalised_form), Err)
    }
}
