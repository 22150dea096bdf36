//! Infers the file-wide conventions that a single value cannot determine: the decimal mark, the date order and the
//! acting party.
//!
//! The initial scan of the file reads every value once and collects evidence from the unambiguous values. A convention
//! is established if at least one value supports it and none contradicts it.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use crate::date::{self, CalendarDay};
use crate::fault::{LineFault, quoted};
use crate::mapping::{FileMapping, NameResolver, NamedMapping};
use crate::number;

/// The maximum number of parties offered when asking which party a file is for.
const PARTY_CHOICES_MAX: usize = 20;

/// A time zone that converts timestamps to business dates.
pub trait BusinessTimeZone: std::fmt::Debug + Send + Sync {
    /// Returns the date in this time zone at the given Unix timestamp.
    fn day_at(&self, unix_millis: u64) -> CalendarDay;
}

/// The options and context for interpreting a trade file.
#[derive(Debug, Clone)]
pub struct TradeFileReadOptions {
    /// The current business date. Lines with a later settlement date are not yet due.
    pub today: CalendarDay,
    /// The time zone that determines business dates, or `None` for UTC.
    pub zone: Option<Arc<dyn BusinessTimeZone>>,
    /// The decimal mark, or `None` to infer it from the file.
    pub decimal_mark: Option<DecimalMark>,
    /// The order of day and month, or `None` to infer it from the file.
    pub date_order: Option<DateOrder>,
    /// The candidates for the party on whose behalf the file is submitted. Exactly one candidate is required if any
    /// line does not specify its party.
    pub candidate_default_parties: Vec<String>,
    /// The options for reading this particular file, such as its column meanings. They take precedence over a saved
    /// mapping.
    pub mapping_overrides: FileMapping,
    /// The saved mapping (stored options for reading a trade file) that the caller selected by name.
    pub selected_mapping: Option<NamedMapping>,
    /// All saved mappings (stored options for reading trade files). If `selected_mapping` is `None`, the mapping saved
    /// for this file's header is used.
    pub saved_mappings: Vec<NamedMapping>,
    /// Recognises party and asset names in columns that have no assigned meaning.
    pub name_resolver: Option<Arc<dyn NameResolver>>,
    /// Whether the lines will be queued instead of settled immediately. A queued row may be an amendment, and may have
    /// a priority and a last settlement day. A queued row instructs only its own party's side of a trade, unless it
    /// specifies both buyer and seller or is a swap.
    pub should_queue_lines: bool,
}

impl TradeFileReadOptions {
    /// Creates options that infer every convention from the file.
    #[must_use]
    pub fn new(today: CalendarDay, candidate_parties: Vec<String>) -> Self {
        let (overrides, saved) = (FileMapping::default(), Vec::new());
        Self {
            today,
            zone: None,
            decimal_mark: None,
            date_order: None,
            candidate_default_parties: candidate_parties,
            mapping_overrides: overrides,
            selected_mapping: None,
            saved_mappings: saved,
            name_resolver: None,
            should_queue_lines: false,
        }
    }
}

/// The character that separates a number's integer and fractional parts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DecimalMark {
    /// A decimal point, as in 1,000.50.
    Point,
    /// A decimal comma, as in 1.000,50.
    Comma,
}

/// The order of day and month in a date that ends with the year.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DateOrder {
    /// The day comes first, so 03/04/2027 is 3 April.
    DayFirst,
    /// The month comes first, so 03/04/2027 is 4 March.
    MonthFirst,
}

impl FromStr for DecimalMark {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text.trim().to_ascii_lowercase().as_str() {
            "point" | "dot" | "." => Ok(Self::Point),
            "comma" | "," => Ok(Self::Comma),
            _ => Err("must be `point` or `comma`"),
        }
    }
}

impl FromStr for DateOrder {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text.trim().to_ascii_lowercase().as_str() {
            "dmy" => Ok(Self::DayFirst),
            "mdy" => Ok(Self::MonthFirst),
            _ => Err("must be `dmy` (day first) or `mdy` (month first)"),
        }
    }
}

/// A question for the user about an ambiguity in a trade file, with the location of its first occurrence. Setting an
/// option resolves the ambiguity.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AmbiguityQuestion {
    /// The one-based number of the line with the ambiguity.
    pub line: u64,
    /// The heading of the column with the ambiguity.
    pub column: String,
    /// The ambiguous value as written. Empty if the question is which party the file is for.
    pub value: String,
    /// A description of the ambiguity, or `None` if `summary` should generate one from the line, column and value.
    pub description: Option<String>,
    /// The option that resolves the ambiguity: `party`, `mapping`, or one of [`FileMapping::OPTION_NAMES`].
    pub resolving_option_name: &'static str,
    /// The possible interpretations.
    pub interpretations: Vec<InterpretationChoice>,
}

/// One possible interpretation of an ambiguous part of a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InterpretationChoice {
    /// The option value that selects this interpretation.
    pub option_value: String,
    /// The meaning of the file's value under this interpretation.
    pub meaning: String,
}

impl AmbiguityQuestion {
    /// Creates a question from a description and `(option value, meaning)` pairs.
    pub(crate) fn with_description(
        line: u64,
        option: &'static str,
        description: String,
        interpretations: impl IntoIterator<Item = (String, String)>,
    ) -> Self {
        let interpretations = interpretations
            .into_iter()
            .map(|(option_value, meaning)| InterpretationChoice { option_value, meaning })
            .collect();
        Self {
            line,
            column: String::new(),
            value: String::new(),
            description: Some(description),
            resolving_option_name: option,
            interpretations,
        }
    }

    /// Describes the ambiguity, without listing the interpretations.
    pub fn summary(&self) -> String {
        if let Some(description) = &self.description {
            return description.clone();
        }
        match self.value.as_str() {
            "" => format!("line {} does not specify which party it is for", self.line),
            value => {
                format!("line {}: {} in column {} is ambiguous", self.line, quoted(value), quoted(&self.column))
            }
        }
    }
}

impl fmt::Display for AmbiguityQuestion {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let format_interpretation =
            |it: &InterpretationChoice| format!("{} ({}={})", it.meaning, self.resolving_option_name, it.option_value);
        write!(
            formatter,
            "{}: {}",
            self.summary(),
            self.interpretations.iter().map(format_interpretation).collect::<Vec<_>>().join(" or ")
        )
    }
}

/// A text value from a trade file, with its line number and column heading for error messages.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LocatedValue<'a> {
    pub(crate) line: u64,
    pub(crate) column: &'a str,
    pub(crate) text: &'a str,
}

impl LocatedValue<'_> {
    pub(crate) fn fault(&self, reason: &str) -> LineFault {
        LineFault::new(self.column, format!("{} {reason}", quoted(self.text)))
    }

    /// Parses a positive number from a numeric spreadsheet cell.
    pub(crate) fn parse_exact_number(&self) -> Result<String, LineFault> {
        self.check_sign()?;
        self.require_positive(
            number::normalise_separators(self.text, '.').ok_or_else(|| self.fault("is not a number"))?,
        )
    }

    fn check_sign(&self) -> Result<(), LineFault> {
        match self.text.starts_with(['-', '\u{2212}', '(']) || self.text.ends_with('-') {
            true => Err(self.fault("is negative: remove the sign, because the other columns determine the direction")),
            false => Ok(()),
        }
    }

    fn require_positive(&self, number: String) -> Result<String, LineFault> {
        if number::is_zero(&number) { Err(self.fault("is not above zero")) } else { Ok(number) }
    }
}

/// The evidence for a choice between two conventions, such as decimal point and decimal comma.
#[derive(Debug, Clone)]
struct ConventionEvidence {
    option_name: &'static str,
    option_values: [&'static str; 2],
    configured_convention_index: Option<usize>,
    /// Whether `configured_convention_index` comes from a saved mapping instead of the options supplied with this file.
    is_from_saved_mapping: bool,
    /// For each of the two conventions (such as decimal point and decimal comma), whether the file contains a value
    /// that is valid only under that convention.
    has_evidence_by_convention: [bool; 2],
    first_ambiguity: Option<AmbiguityQuestion>,
}

impl ConventionEvidence {
    const fn new(option: &'static str, option_values: [&'static str; 2], configured_choice: Option<usize>) -> Self {
        Self {
            option_name: option,
            option_values,
            configured_convention_index: configured_choice,
            is_from_saved_mapping: false,
            has_evidence_by_convention: [false; 2],
            first_ambiguity: None,
        }
    }

    fn effective_convention_index(&self) -> Option<usize> {
        self.configured_convention_index.or(match self.has_evidence_by_convention {
            [true, false] => Some(0),
            [false, true] => Some(1),
            [true, true] | [false, false] => None,
        })
    }

    fn record_evidence<T>(&mut self, interpretations: &[Option<T>; 2]) {
        match interpretations {
            [Some(_), None] => self.has_evidence_by_convention[0] = true,
            [None, Some(_)] => self.has_evidence_by_convention[1] = true,
            [Some(_), Some(_)] | [None, None] => {}
        }
    }

    /// Selects one of a value's two interpretations according to the file's convention. If the convention is still
    /// unknown, the result is provisional, and an ambiguous value is recorded as a question for the user.
    fn choose_interpretation<T: PartialEq + Clone>(
        &mut self,
        value: LocatedValue<'_>,
        interpretations: &[Option<T>; 2],
        meaning: impl Fn(&T) -> String,
    ) -> Result<T, LineFault> {
        self.record_evidence(interpretations);
        if let [Some(one), Some(other)] = interpretations
            && one != other
            && self.first_ambiguity.is_none()
        {
            let to_interpretation = |(option_value, it): (&str, &T)| InterpretationChoice {
                option_value: option_value.to_owned(),
                meaning: meaning(it),
            };
            self.first_ambiguity = Some(AmbiguityQuestion {
                line: value.line,
                column: value.column.to_owned(),
                value: value.text.to_owned(),
                description: None,
                resolving_option_name: self.option_name,
                interpretations: self.option_values.into_iter().zip([one, other]).map(to_interpretation).collect(),
            });
        }
        let choice_index = self.effective_convention_index().unwrap_or(usize::from(interpretations[0].is_none()));
        let contradiction =
            || value.fault(&format!("does not match {}={}", self.option_name, self.option_values[choice_index]));
        interpretations[choice_index].clone().ok_or_else(contradiction)
    }

    /// Returns the interpretation that follows the file's convention. Returns all valid interpretations if the
    /// convention is unknown or the value does not follow it.
    fn possible_values<T: Clone>(&self, interpretations: &[Option<T>; 2]) -> Vec<T> {
        let decided = self.effective_convention_index().and_then(|decided| interpretations[decided].clone());
        decided.map_or_else(|| interpretations.iter().flatten().cloned().collect(), |only| vec![only])
    }

    fn unresolved_question(&self) -> Option<AmbiguityQuestion> {
        let question = self.first_ambiguity.clone()?;
        match self.effective_convention_index() {
            None => Some(question),
            Some(saved) if self.is_from_saved_mapping && self.has_evidence_by_convention[1 - saved] => {
                let description = format!("{}, and other values contradict the saved mapping", question.summary());
                let mut interpretations = question.interpretations;
                interpretations.rotate_left(1 - saved);
                Some(AmbiguityQuestion { description: Some(description), interpretations, ..question })
            }
            Some(_) => None,
        }
    }
}

/// A file's decimal mark, date order and acting party, as configured or as inferred so far.
#[derive(Debug, Clone)]
pub(crate) struct FileConventions {
    pub(crate) today: CalendarDay,
    zone: Option<Arc<dyn BusinessTimeZone>>,
    pub(crate) should_queue_lines: bool,
    decimal_mark: ConventionEvidence,
    date_order: ConventionEvidence,
    candidate_default_parties: Vec<String>,
    first_line_without_party: Option<u64>,
}

impl FileConventions {
    pub(crate) fn new(options: TradeFileReadOptions) -> Self {
        let mark = options.decimal_mark.map(|mark| usize::from(mark == DecimalMark::Comma));
        let order = options.date_order.map(|order| usize::from(order == DateOrder::MonthFirst));
        Self {
            today: options.today,
            zone: options.zone,
            should_queue_lines: options.should_queue_lines,
            decimal_mark: ConventionEvidence::new("decimal_mark", ["point", "comma"], mark),
            date_order: ConventionEvidence::new("date_order", ["dmy", "mdy"], order),
            candidate_default_parties: options.candidate_default_parties,
            first_line_without_party: None,
        }
    }

    /// The business date of a timestamp.
    pub(crate) fn day_at(&self, unix_millis: u64) -> CalendarDay {
        self.zone.as_ref().map_or_else(|| CalendarDay::from_unix_millis(unix_millis), |zone| zone.day_at(unix_millis))
    }

    /// Marks the decimal mark and date order as coming from a saved mapping, unless `overrides` sets them. A saved
    /// setting applies only if the file does not contradict it.
    pub(crate) const fn mark_inherited_from_saved_mapping(&mut self, overrides: &FileMapping) {
        self.decimal_mark.is_from_saved_mapping = overrides.decimal_mark.is_none();
        self.date_order.is_from_saved_mapping = overrides.date_order.is_none();
    }

    /// Records a number as evidence of the decimal mark, even if its value is not needed.
    pub(crate) fn observe_number(&mut self, text: &str) {
        self.decimal_mark.record_evidence(&['.', ','].map(|mark| number::normalise_separators(text, mark)));
    }

    /// Records a date as evidence of the date order, even if its value is not needed.
    pub(crate) fn observe_date(&mut self, text: &str) {
        self.date_order.record_evidence(&date::parse_in_both_date_orders(text, self.today).unwrap_or_default());
    }

    /// Parses a positive number and normalises it to use a decimal point.
    pub(crate) fn parse_number(&mut self, value: LocatedValue<'_>) -> Result<String, LineFault> {
        if let Some(corruption) = number::describe_corruption(value.text) {
            return Err(value.fault(corruption));
        }
        value.check_sign()?;
        let interpretations =
            ['.', ','].map(|mark| number::normalise_separators(value.text.trim_start_matches('+'), mark));
        if interpretations == [None, None] {
            return Err(value.fault("is not a number"));
        }
        // Drop trailing zeros from the choices shown to the user, because `1.500` would itself be ambiguous.
        let meaning =
            |number: &String| number::multiply_and_scale_down(number, "1", 0).unwrap_or_else(|| number.clone());
        value.require_positive(self.decimal_mark.choose_interpretation(value, &interpretations, meaning)?)
    }

    /// Returns the numbers that `text` could mean, without affecting the inference of the decimal mark.
    pub(crate) fn possible_numbers(&self, text: &str) -> Vec<String> {
        self.decimal_mark.possible_values(&['.', ','].map(|mark| number::normalise_separators(text, mark)))
    }

    /// Returns the dates that `text` could mean, without affecting the inference of the date order.
    pub(crate) fn possible_days(&self, text: &str) -> Vec<CalendarDay> {
        let has_digit = text.contains(|character: char| character.is_ascii_digit());
        let interpretations = if has_digit && !date::is_time(text) {
            date::parse_in_both_date_orders(text, self.today).ok()
        } else {
            None
        };
        self.date_order.possible_values(&interpretations.unwrap_or_default())
    }

    pub(crate) fn decimal_mark(&self) -> char {
        if self.decimal_mark.effective_convention_index() == Some(1) { ',' } else { '.' }
    }

    pub(crate) fn sole_default_party(&self) -> Option<&str> {
        self.candidate_default_parties.first().filter(|_| self.candidate_default_parties.len() == 1).map(String::as_str)
    }

    pub(crate) fn parse_date(&mut self, value: LocatedValue<'_>) -> Result<CalendarDay, LineFault> {
        let interpretations =
            date::parse_in_both_date_orders(value.text, self.today).map_err(|reason| value.fault(reason))?;
        self.date_order.choose_interpretation(value, &interpretations, |day| day.format_with_month_name())
    }

    /// Returns the acting party for a line that does not name one.
    pub(crate) fn default_party(&mut self, line: u64) -> Result<String, LineFault> {
        self.first_line_without_party.get_or_insert(line);
        self.candidate_default_parties.first().cloned().ok_or_else(|| LineFault::new("party", "is missing"))
    }

    pub(crate) fn unresolved_questions(&self) -> Vec<AmbiguityQuestion> {
        let to_interpretation =
            |name: &String| InterpretationChoice { option_value: name.clone(), meaning: name.clone() };
        let party = self.first_line_without_party.filter(|_| self.candidate_default_parties.len() > 1).map(|line| {
            AmbiguityQuestion {
                line,
                column: "party".to_owned(),
                value: String::new(),
                description: None,
                resolving_option_name: "party",
                interpretations: self
                    .candidate_default_parties
                    .iter()
                    .take(PARTY_CHOICES_MAX)
                    .map(to_interpretation)
                    .collect(),
            }
        });
        [self.decimal_mark.unresolved_question(), self.date_order.unresolved_question(), party]
            .into_iter()
            .flatten()
            .collect()
    }
}
