//! Checks titles, section headings and footers for signs that the rows are not to be settled, are due later, belong to
//! another party, or use different units.

use super::columns::ColumnKind::{Amount, Currency, Party, Payer, Price, Quantity, SettlementDate};
use super::columns::{ColumnHeading, ValueInterpretation};
use super::later_dates::{date_phrases, is_settlement_period, word_ngrams};
use super::layout::{TableContentKind, TableLayout};
use super::rows::TableRow;
use super::status::{is_blocking_remark, is_blocking_title};
use super::totals::RunningTotals;
use super::unmapped_columns::{COUNTERPARTY_WORDS, NON_SETTLEMENT_DATE_WORDS, OWNER_WORDS, SETTLEMENT_WORDS};
use super::words::{WordList, normalised_key, normalised_words};
use crate::conventions::{AmbiguityQuestion, FileConventions};
use crate::fault::quoted;
use crate::mapping::FileMapping;
use crate::{currency, date};

pub(super) const THOUSANDS_WORDS: WordList =
    WordList("thousand* million* 000s teur tusd tchf keur kusd tsd tausend* mio milliers miles millones");
pub(super) const MINOR_UNIT_WORDS: WordList =
    WordList("cents ct pence minor minorunit* hundredths centimes rappen centimos");
const MULTIPLIER_WORDS: WordList = WordList("lots bn billion* mn mm mln mrd lakh* crore*");
const PERCENT_WORDS: WordList = WordList("percent* pct prozent* par per100");
const INCOMING_PAYMENT_WORDS: WordList =
    WordList("incoming inbound receipts receivable* collections received *eingang gutschrift*");
const AUTHOR_WORDS: WordList = WordList("by trader user author contact with broker custodian");
/// The maximum length, in words, of a party name that can be detected in a title.
const NAME_WORDS_MAX: usize = 6;

/// Checks titles and footers for text that could change the meaning of the data rows. Records at most one question for
/// the user per kind of problem.
pub(super) struct TitleChecker<'a> {
    layout: &'a TableLayout,
    /// The mapping settings supplied with this file, as opposed to saved settings.
    explicit_mapping: &'a FileMapping,
    /// The question for the user about a title that may forbid settlement, such as `Cancelled trades`. The question is
    /// asked only if a data row follows the title.
    pending_do_not_settle_question: Option<AmbiguityQuestion>,
    do_not_settle_question: Option<AmbiguityQuestion>,
    /// The first future date found in a title, with the question to ask the user about it. Index 0 assumes day-first
    /// dates, and index 1 assumes month-first dates.
    later_date_question_by_date_order: [Option<(String, AmbiguityQuestion)>; 2],
    settlement_period_question: Option<AmbiguityQuestion>,
    different_owner_question: Option<AmbiguityQuestion>,
    unit_question: Option<AmbiguityQuestion>,
    /// The currency named in a title, and the question to raise if a data row has a different currency.
    currency_question: Option<(String, AmbiguityQuestion)>,
    title_indicating_thousands: Option<(u64, String)>,
    totals: RunningTotals,
    wrong_total_question: Option<AmbiguityQuestion>,
    has_line_without_date: bool,
}

impl<'a> TitleChecker<'a> {
    pub(super) const fn new(layout: &'a TableLayout, explicit_mapping: &'a FileMapping) -> Self {
        Self {
            layout,
            explicit_mapping,
            pending_do_not_settle_question: None,
            do_not_settle_question: None,
            later_date_question_by_date_order: [None, None],
            settlement_period_question: None,
            different_owner_question: None,
            unit_question: None,
            currency_question: None,
            title_indicating_thousands: None,
            totals: RunningTotals::new(),
            wrong_total_question: None,
            has_line_without_date: false,
        }
    }

    pub(super) fn check_row(&mut self, row: &TableRow, is_data_row: bool, conventions: &FileConventions) {
        let is_title = row.line < self.layout.header_line || row.values().nth(1).is_none();
        let is_label = |first: &str| {
            !is_data_row || first.contains(':') || OWNER_WORDS.occurs_in(first) || SETTLEMENT_WORDS.occurs_in(first)
        };
        let layout = self.layout;
        // Treat a row with only a label and a value, such as `Account,carol`, as a title. The row may also be reported
        // as an invalid data row.
        let is_label_value_row = || {
            let first = row.values().next().unwrap_or_default();
            let is_name = is_title || !first.contains(|it: char| it.is_ascii_digit());
            row.values().nth(2).is_none() && is_name && is_label(first)
        };
        if row.line == layout.header_line || (!is_data_row && layout.repeats_header(row)) {
            return;
        }
        if is_title {
            row.values().for_each(|title| self.check_blocking_words(row.line, title));
        }
        let title = || row.values().collect::<Vec<_>>().join(" ");
        if row.line > layout.header_line
            && self.totals.add_row_and_detect_wrong_total(layout, row, is_data_row)
            && self.wrong_total_question.is_none()
        {
            self.wrong_total_question = self.title_question(
                row.line,
                &title(),
                "is skipped as a totals row, but does not equal the sum of the rows above",
                false,
            );
        }
        if is_title || !is_data_row {
            self.check_units(row.line, &title());
        }
        if row.line < layout.header_line || is_label_value_row() {
            self.check_dates(row.line, &title(), conventions);
            self.check_parties(row.line, &title(), conventions);
        } else if is_data_row && !is_title {
            self.do_not_settle_question =
                self.do_not_settle_question.take().or(self.pending_do_not_settle_question.take());
            self.has_line_without_date |= layout.cell_text(row, SettlementDate).is_none();
            let is_other = |(code, _): &mut (String, _)| {
                layout.cell_text(row, Currency).is_some_and(|it| !currency::can_refer_to_asset(it, code))
            };
            self.unit_question =
                self.unit_question.take().or(self.currency_question.take_if(is_other).map(|(_, question)| question));
        }
    }

    /// Checks the sheet's name as if it were a title.
    pub(super) fn check_sheet_name(&mut self, name: &str) {
        if is_blocking_remark(name) || WordList("settled rejected failed draft").matches(&normalised_key(name)) {
            self.pending_do_not_settle_question =
                self.title_question(1, name, "is the sheet's name, and may mean that it is not to be settled", true);
        }
    }

    /// Returns the questions that the user must resolve about the file's titles. `is_matched_by_header` is `true`
    /// unless the user selected a saved mapping by name.
    pub(super) fn finish(
        self,
        conventions: &FileConventions,
        is_matched_by_header: bool,
    ) -> impl Iterator<Item = AmbiguityQuestion> {
        let scale = self.thousands_scale_question(is_matched_by_header);
        let is_later = |(text, _): &(String, AmbiguityQuestion)| {
            conventions.possible_days(text).iter().any(|day| *day > conventions.today)
        };
        let later_date_question = self
            .later_date_question_by_date_order
            .into_iter()
            .flatten()
            .find(is_later)
            .map(|(_, question)| question)
            .or(self.settlement_period_question);
        // Combine the questions about titles into one, because the `titles` option resolves all of them at once.
        let title_questions = [
            self.do_not_settle_question,
            later_date_question.filter(|_| self.has_line_without_date),
            self.different_owner_question,
            self.unit_question,
            self.wrong_total_question,
        ];
        let titles = title_questions.into_iter().flatten().reduce(|first, next| AmbiguityQuestion {
            description: Some(format!("{}; {}", first.summary(), next.summary())),
            ..first
        });
        titles.into_iter().chain(scale)
    }

    /// Builds a question for the user about a title row, or returns `None` if the `titles=ignore` option is set. If
    /// `is_strong_hint` is true, a saved `titles=ignore` setting is not enough, because it was chosen for another
    /// file's titles.
    fn title_question(&self, line: u64, title: &str, reason: &str, is_strong_hint: bool) -> Option<AmbiguityQuestion> {
        let is_ignored = if is_strong_hint {
            self.explicit_mapping.ignores_title_rows
        } else {
            self.layout.mapping.ignores_title_rows
        };
        let readings = [("ignore".to_owned(), "settle them anyway".to_owned())];
        (!is_ignored).then(|| {
            AmbiguityQuestion::with_description(
                line,
                "titles",
                format!("line {line}: {} {reason}", quoted(title)),
                readings,
            )
        })
    }

    fn check_blocking_words(&mut self, line: u64, title: &str) {
        if self.pending_do_not_settle_question.is_none() && is_blocking_title(title) {
            let reason = "may mean that the rows below it are not to be settled";
            let is_strong_hint = is_blocking_remark(title) || WordList("settled rejected failed").occurs_in(title);
            self.pending_do_not_settle_question = self.title_question(line, title, reason, is_strong_hint);
        }
        if self.pending_do_not_settle_question.is_none()
            && self.layout.content_kind() == TableContentKind::Payments
            && INCOMING_PAYMENT_WORDS.occurs_in(title)
        {
            self.pending_do_not_settle_question =
                self.title_question(line, title, "may mean that the rows below it are to be received", true);
        }
    }

    fn check_units(&mut self, line: u64, title: &str) {
        if self.title_indicating_thousands.is_none() && indicates_thousands(title) {
            self.title_indicating_thousands = Some((line, title.to_owned()));
        }
        let (layout, words) = (self.layout, normalised_words(title));
        let is_code = |word: &str| currency::is_well_known_currency(&word.to_uppercase());
        let has_currency = title.contains(currency::is_currency_sign) || words.iter().any(|word| is_code(word));
        // Detect a currency with a multiplier, such as `EUR m`, `kEUR` or `k€`.
        let is_multiple = |word: &String| {
            let code = word.strip_prefix(['k', 'm']).or(word.strip_suffix(['k', 'm']));
            code.is_some_and(|code| is_code(code) || (code.is_empty() && has_currency))
        };
        let mentions_price = WordList("price* *kurs* *preis* prix cours quot*").occurs_in(title);
        let has_bare_price =
            layout.columns_of_kind(Price).any(|price| price.interpretation == ValueInterpretation::Plain);
        let has_unit = |word: &String| {
            MINOR_UNIT_WORDS.matches(word) || MULTIPLIER_WORDS.matches(word) || is_multiple(word) || word == "gbx"
        };
        let affects_numbers = match mentions_price {
            true => {
                has_bare_price && (title.contains('%') || PERCENT_WORDS.occurs_in(title) || words.iter().any(has_unit))
            }
            false => words.iter().any(has_unit),
        };
        if affects_numbers && self.unit_question.is_none() {
            let suggestion = layout
                .columns_of_kind(Price)
                .next()
                .filter(|_| mentions_price)
                .map(|it| layout.format_column_mapping(it.index, "price_in_percent"));
            let suggestion =
                suggestion.map(|suggestion| format!(", or answer columns={suggestion} or similar")).unwrap_or_default();
            let reason = format!("may change what the numbers mean: state them in whole units{suggestion}");
            self.unit_question = self.title_question(line, title, &reason, true);
        }
        let currency_phrase =
            words.windows(2).find(|pair| matches!(&*pair[0], "in" | "currency" | "en") && is_code(&pair[1]));
        if let Some([_, code]) = currency_phrase.filter(|_| !layout.is_total_label(title)) {
            let question =
                self.title_question(line, title, "specifies a different currency from a row below it", false);
            self.currency_question = question.map(|question| (code.clone(), question));
        }
    }

    fn check_dates(&mut self, line: u64, title: &str, conventions: &FileConventions) {
        let (today, is_strong_hint) = (conventions.today, SETTLEMENT_WORDS.occurs_in(title));
        if (title.contains('%') || NON_SETTLEMENT_DATE_WORDS.occurs_in(title)) && !is_strong_hint {
            return;
        }
        let reason = "may be a later settlement date for the rows: add a settlement date column";
        let Some(question) = self.title_question(line, title, reason, is_strong_hint) else { return };
        for phrase in date_phrases(title) {
            if is_strong_hint && is_settlement_period(&phrase) {
                self.settlement_period_question.get_or_insert_with(|| question.clone());
            }
            let days = date::parse_in_both_date_orders(&phrase, today).unwrap_or_default();
            // Ignore a date that could be today unless the title mentions settlement, because it is probably the
            // report's print date.
            let is_today = days.contains(&Some(today)) && !is_strong_hint;
            for (first, _) in self
                .later_date_question_by_date_order
                .iter_mut()
                .zip(days)
                .filter(|(_, day)| *day > Some(today) && !is_today)
            {
                first.get_or_insert_with(|| (phrase.clone(), question.clone()));
            }
        }
    }

    fn check_parties(&mut self, line: u64, title: &str, conventions: &FileConventions) {
        let layout = self.layout;
        let Some((names, owner)) = layout.name_resolver.as_ref().zip(conventions.sole_default_party()) else {
            return;
        };
        let is_strong_hint = OWNER_WORDS.occurs_in(title) && !COUNTERPARTY_WORDS.occurs_in(title);
        let is_named_in_rows = layout.has_buyer_and_seller() || layout.has_column(Party) || layout.has_column(Payer);
        let has_other_role =
            !OWNER_WORDS.occurs_in(title) && (COUNTERPARTY_WORDS.occurs_in(title) || AUTHOR_WORDS.occurs_in(title));
        if self.different_owner_question.is_some() || is_named_in_rows || has_other_role || layout.is_total_label(title)
        {
            return;
        }
        let owner_id = names.resolve_party(owner);
        let is_other = |name: &String| names.resolve_party(name).is_some_and(|party| Some(party) != owner_id);
        let words = title.split(|it: char| !it.is_alphanumeric()).filter(|it| !it.is_empty()).map(str::to_owned);
        if let Some(name) = word_ngrams(title, NAME_WORDS_MAX).into_iter().chain(words).find(is_other) {
            let reason = format!("may mean that the rows belong to {}: add a party column", quoted(&name));
            self.different_owner_question = self.title_question(line, title, &reason, is_strong_hint);
        }
    }

    fn thousands_scale_question(&self, is_matched_by_header: bool) -> Option<AmbiguityQuestion> {
        let layout = self.layout;
        let mut headings =
            [Amount, Quantity].into_iter().filter_map(|column| layout.preferred_heading_by_kind.get(&column));
        let is_explicit = |it: &ColumnHeading| {
            self.explicit_mapping
                .meaning_by_heading
                .keys()
                .any(|name| normalised_key(name) == layout.column_mapping_keys[it.index])
        };
        let (heading, line, reason) = match &self.title_indicating_thousands {
            Some((line, title)) => {
                let heading =
                    headings.next().filter(|it| it.precedence_rank > 0 && !self.explicit_mapping.ignores_title_rows)?;
                (heading, *line, format!("{} may change the numbers", quoted(title)))
            }
            None => {
                // Ask the user to confirm a saved "in thousands" setting only for a standard heading, because a custom
                // heading may itself indicate thousands.
                let is_standard = |it: &ColumnHeading| ColumnHeading::recognise(it.index, &it.name).is_some();
                let heading = headings.find(|it| {
                    is_matched_by_header
                        && it.interpretation == ValueInterpretation::Thousands
                        && is_standard(it)
                        && !is_explicit(it)
                })?;
                (
                    heading,
                    layout.header_line,
                    "nothing in this file confirms the saved mapping, which assumes thousands".to_owned(),
                )
            }
        };
        let name = heading.kind.name();
        let unscaled_meaning =
            if heading.interpretation == ValueInterpretation::Thousands { name } else { heading.meaning_name() };
        let thousands = format!("{name}_in_thousands");
        let mut readings = [(unscaled_meaning, "they are as written"), (&thousands, "they are in thousands")]
            .map(|(meaning, words)| (layout.format_column_mapping(heading.index, meaning), words.to_owned()));
        readings.rotate_left(usize::from(self.title_indicating_thousands.is_some()));
        let subject = format!("line {line}: {reason} in column {}", quoted(&heading.name));
        Some(AmbiguityQuestion {
            column: heading.name.clone(),
            ..AmbiguityQuestion::with_description(line, "columns", subject, readings)
        })
    }
}

fn indicates_thousands(title: &str) -> bool {
    normalised_words(title).iter().any(|word| THOUSANDS_WORDS.matches(word))
        || ["'000", "(000", "$000", "£000", "€000", "in 000", "in 1,000", "in 1.000"]
            .iter()
            .any(|it| title.contains(it))
}
