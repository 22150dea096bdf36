//! Parses spreadsheet number format codes such as `#,##0.00 "EUR"` (ECMA-376, part 1, section 18.8.31). The styles in
//! ods files are first translated into these codes.
//!
//! Invariant: every character that a format displays is a digit, known punctuation, or part of the unit. None is
//! dropped.

use std::cmp::Ordering;

use crate::currency;

/// The maximum length of a format code. Excel allows 255 characters, but a code translated from an ods style needs more
/// for quoting.
pub(super) const FORMAT_CODE_BYTES_MAX: usize = 1_024;
const DASHES: [char; 4] = ['-', '–', '—', '='];

/// A parsed number format. It has up to four sections, and the cell's value selects the section to use.
#[derive(Debug, Clone)]
pub(super) struct NumberFormat(Vec<FormatSection>);

#[derive(Debug, Clone, Default)]
pub(super) struct FormatSection {
    /// The condition under which this section of the number format applies, such as `[>=100]`, as
    /// `(accepted orderings, value to compare with)`.
    comparison_condition: Option<(Vec<Ordering>, f64)>,
    pub(super) is_date: bool,
    is_for_text: bool,
    pub(super) is_percentage: bool,
    /// The number of decimal places displayed, or `None` to display all of them.
    pub(super) decimals: Option<u32>,
    /// How many times the displayed value is divided by 1,000: once for each comma after the digits.
    pub(super) scaling_comma_count: u32,
    /// The ISO currency code implied by the locale in the format code, such as `USD` for `[$$-409]`.
    pub(super) locale_currency: Option<&'static str>,
    /// The placeholders for integer digits (`None`) and the literal characters around and between them.
    literals_and_placeholders: Vec<Option<char>>,
    /// The minimum number of integer digits displayed.
    integer_digits_min: usize,
    has_thousands_separator: bool,
    has_decimal_point: bool,
    /// Whether the section displays an exponent or a fraction.
    has_exponent_or_fraction: bool,
}

/// The unit that a format section displays next to the digits.
#[derive(Debug)]
pub(super) struct DisplayedUnit {
    /// The unit's text, such as `EUR` or `%`. Empty if the format has no unit.
    pub(super) name: String,
    /// Whether dashes stand for zero decimals, as in `300.--`.
    pub(super) has_dashes_for_decimals: bool,
}

impl NumberFormat {
    /// Returns Excel's built-in format with the given id.
    pub(super) fn built_in(id: u32) -> Self {
        Self::parse(match id {
            1 | 59 => "0",
            2 | 60 => "0.00",
            3 | 5 | 6 | 37 | 38 | 41 | 42 | 61 => "#,##0",
            4 | 7 | 8 | 39 | 40 | 43 | 44 | 62 => "#,##0.00",
            9 | 67 => "0%",
            10 | 68 => "0.00%",
            11..=13 | 48 => "0.00E+00",
            14..=22 | 27..=36 | 45..=47 | 50..=58 | 71..=81 => "yyyy",
            _ => "General",
        })
    }

    pub(super) fn parse(code: &str) -> Self {
        let mut rest = match code.len() {
            0 => "General",
            1..=FORMAT_CODE_BYTES_MAX => code,
            _ => "\"a format that is too long\"",
        };
        let mut sections = Vec::new();
        loop {
            let mut section = FormatSection::default();
            while !rest.is_empty() && !rest.starts_with(';') {
                rest = section.parse_token(rest);
            }
            section.is_date &= section.has_only_date_placeholders();
            sections.push(section);
            let Some(next) = rest.strip_prefix(';').filter(|_| sections.len() < 4) else { return Self(sections) };
            rest = next;
        }
    }

    /// Returns the section of the format that applies to `value`. Unless they have explicit conditions, the sections
    /// apply to positive, negative and zero values, in that order.
    pub(super) fn section_for_value(&self, value: f64) -> &FormatSection {
        let applies =
            |(index, section): &(usize, &FormatSection)| match (&section.comparison_condition, index, self.0.len()) {
                (Some((results, bound)), ..) => value.partial_cmp(bound).is_some_and(|it| results.contains(&it)),
                (None, 0, 2) => value >= 0.0,
                (None, 0, 3..) => value > 0.0,
                (None, 1, 3..) => value < 0.0,
                (None, ..) => true,
            };
        self.0.iter().enumerate().find(applies).map_or(&self.0[0], |(_, section)| section)
    }

    /// Returns `text` as the format displays it, or `None` if the format adds nothing.
    pub(super) fn format_text(&self, text: &str) -> Option<String> {
        let section = self.0.last().filter(|it| it.is_for_text && !text.is_empty())?;
        section
            .literals_and_placeholders
            .iter()
            .flatten()
            .any(|it| !it.is_whitespace())
            .then(|| section.fill_placeholders(text))
    }

    /// Whether this format produces all the letters and currency signs in `displayed`.
    pub(super) fn matches_displayed_text(&self, value: f64, displayed: &str) -> bool {
        let section = self.section_for_value(value);
        let mut signs = displayed.chars().filter(|it| it.is_alphabetic() || currency::is_currency_sign(*it));
        signs.all(|sign| {
            section.literals_and_placeholders.contains(&Some(sign)) || (sign == 'E' && section.decimals.is_none())
        })
    }
}

impl FormatSection {
    /// Returns the unit that this format section displays. Returns `None` if the section's literal text is not a single
    /// unit, or changes the meaning of the digits.
    pub(super) fn unit(&self) -> Option<DisplayedUnit> {
        let first_placeholder = self.literals_and_placeholders.iter().position(Option::is_none)?;
        let last_placeholder = self.literals_and_placeholders.iter().rposition(Option::is_none)?;
        let [before, after] =
            [&self.literals_and_placeholders[..first_placeholder], &self.literals_and_placeholders[last_placeholder..]]
                .map(|text| text.iter().flatten().filter(|it| !is_bidi_control(**it)).collect::<String>());
        let after_mark = after
            .strip_prefix(['.', ',', '/', ':', '٫'])
            .or((self.has_decimal_point && self.decimals == Some(0)).then_some(&after));
        let after_dashes = after_mark.filter(|it| it.starts_with(DASHES)).map(|it| it.trim_start_matches(DASHES));
        let after_dashes = after_dashes
            .or_else(|| after.strip_prefix(['.', ','])?.strip_prefix("00").filter(|_| self.decimals == Some(0)));

        let words = [&before, after_dashes.unwrap_or(&after)].into_iter().flat_map(str::split_whitespace);
        let words = words
            .map(|word| word.strip_prefix('(').and_then(|it| it.strip_suffix(')')).unwrap_or(word).trim_matches('+'));
        let name = match words.filter(|word| !word.is_empty()).collect::<Vec<_>>()[..] {
            [] => String::new(),
            [word] => is_unit(word).then(|| word.to_owned())?,
            [sign, code] if is_unit(code) && currency::can_refer_to_asset(sign, code) => code.to_owned(),
            [code, sign] if is_unit(code) && currency::can_refer_to_asset(sign, code) => code.to_owned(),
            [country, sign] if currency::is_currency(&format!("{country}{sign}")) => format!("{country}{sign}"),
            // Take all the text after the number as `SYMBOL@ISSUER`, because the issuer's name may contain spaces.
            [asset, ..] if asset.contains('@') && before.trim().is_empty() => after.trim().to_owned(),
            _ => return None,
        };
        self.has_only_group_separators(&self.literals_and_placeholders[first_placeholder..=last_placeholder])
            .then_some(DisplayedUnit { name, has_dashes_for_decimals: after_dashes.is_some() })
    }

    /// Formats a number for use as an identifier. Returns `None` if the result would depend on the locale.
    pub(super) fn format_as_identifier(&self, digits: &str) -> Option<String> {
        let depends_on_locale = self.has_decimal_point
            || self.is_percentage
            || self.has_exponent_or_fraction
            || (self.has_thousands_separator && digits.len() > 3);
        (!depends_on_locale).then(|| {
            if self.literals_and_placeholders.contains(&None) {
                self.fill_placeholders(digits)
            } else {
                digits.to_owned()
            }
        })
    }

    /// Returns the text that the section displays instead of the number, such as `cancelled`.
    pub(super) fn text_replacing_number(&self) -> Option<String> {
        self.literals_and_placeholders
            .iter()
            .copied()
            .collect::<Option<String>>()
            .filter(|text| text.contains(char::is_alphabetic))
    }

    /// Fills the digit placeholders from the right. The leftmost placeholder takes all remaining digits.
    pub(super) fn fill_placeholders(&self, digits: &str) -> String {
        let mut digits: Vec<char> = format!("{digits:0>width$}", width = self.integer_digits_min).chars().collect();
        let (first, mut reversed) = (self.literals_and_placeholders.iter().position(Option::is_none), Vec::new());
        for (index, part) in self.literals_and_placeholders.iter().enumerate().rev() {
            match part {
                Some(character) => reversed.push(*character),
                None if Some(index) == first => reversed.extend(digits.drain(..).rev()),
                None => reversed.extend(digits.pop()),
            }
        }
        reversed.into_iter().rev().collect()
    }

    /// Whether all literals between the digits are group separators, for groups of three digits or Indian groups of
    /// two.
    fn has_only_group_separators(&self, digits: &[Option<char>]) -> bool {
        let mut placeholders = 0;
        digits.iter().rev().all(|part| {
            placeholders += usize::from(part.is_none());
            let ends_group = placeholders >= 3 && (placeholders % 3 == 0 || placeholders % 2 == 1);
            match part {
                None => true,
                Some(' ' | '\u{a0}') if self.has_exponent_or_fraction => true,
                // Accept a point or comma as a group separator only if no mandatory digit (`0`) precedes it. Otherwise
                // it is a decimal mark.
                Some('.' | ',') => ends_group && self.integer_digits_min <= placeholders,
                Some(other) => ends_group && (other.is_whitespace() || matches!(other, '\'' | '’' | '`' | '´' | '٬')),
            }
        })
    }

    /// Whether the digit placeholders are valid in a date format, which uses them only for fractions of a second.
    fn has_only_date_placeholders(&self) -> bool {
        self.integer_digits_min == 0
            && self.literals_and_placeholders.iter().filter(|it| it.is_none()).count()
                <= usize::from(self.has_decimal_point)
    }

    /// Parses the first token of a format code into this section, and returns the remaining code.
    fn parse_token<'a>(&mut self, code: &'a str) -> &'a str {
        const PLACEHOLDERS: [char; 3] = ['0', '#', '?'];
        if let Some((_, rest)) = code.split_at_checked(7).filter(|(word, _)| word.eq_ignore_ascii_case("General")) {
            self.literals_and_placeholders.push(None);
            return rest;
        }
        let mut characters = code.chars();
        let (Some(first), rest) = (characters.next(), characters.as_str()) else { return code };
        let follows_digit = self.literals_and_placeholders.last() == Some(&None);
        match first {
            '"' => self.literals_and_placeholders.extend(characters.by_ref().take_while(|it| *it != '"').map(Some)),
            // Skip the backslash that LibreOffice puts before the Arabic decimal mark, so that the mark is not read as
            // a literal.
            '\\' if rest.starts_with('٫') => {}
            '\\' => self.literals_and_placeholders.extend(characters.next().map(Some)),
            '_' | '*' => drop(characters.next()),
            '[' => self.parse_bracket(&characters.by_ref().take_while(|it| *it != ']').collect::<String>()),
            '0' | '#' | '?' if self.has_decimal_point => self.decimals = self.decimals.map(|decimals| decimals + 1),
            '0' | '#' | '?' => {
                self.integer_digits_min += usize::from(first == '0');
                (self.decimals, self.scaling_comma_count) = (Some(0), 0);
                self.literals_and_placeholders.push(None);
            }
            '@' => {
                self.is_for_text = true;
                self.literals_and_placeholders.push(None);
            }
            '.' | '٫' if !self.has_decimal_point && (follows_digit || rest.starts_with(PLACEHOLDERS)) => {
                self.literals_and_placeholders.extend((!follows_digit).then_some(None));
                (self.has_decimal_point, self.decimals) = (true, Some(0));
            }
            ',' if follows_digit => {
                (self.scaling_comma_count, self.has_thousands_separator) = (self.scaling_comma_count + 1, true)
            }
            'E' | 'e' | '/' if follows_digit && rest.trim_start_matches(['+', '-']).starts_with(is_placeholder) => {
                (self.decimals, self.has_exponent_or_fraction) = (None, true);
                return rest.trim_start_matches(['+', '-']).trim_start_matches(is_placeholder);
            }
            other => {
                self.is_percentage |= other == '%';
                self.is_date |= "dmyhs".contains(other.to_ascii_lowercase());
                self.literals_and_placeholders.push(Some(other));
            }
        }
        characters.as_str()
    }

    /// Parses a bracketed token such as `[$€-407]`, `[>=100]` or `[h]`. Colours and numeral systems do not affect the
    /// value and are ignored.
    fn parse_bracket(&mut self, inner: &str) {
        let bound = inner.trim_start_matches(['<', '>', '=']);
        if let Some(currency) = inner.strip_prefix('$') {
            let (sign, locale) = currency.split_once('-').unwrap_or((currency, ""));
            self.literals_and_placeholders.extend(sign.chars().map(Some));
            self.locale_currency =
                currency::code_for_locale(locale).filter(|_| !sign.is_empty()).or(self.locale_currency);
        } else if bound.len() < inner.len() {
            let results = [('<', Ordering::Less), ('=', Ordering::Equal), ('>', Ordering::Greater)];
            let results = results.into_iter().filter(|(sign, _)| inner.contains(*sign)).map(|(_, result)| result);
            self.comparison_condition = bound.trim().parse().ok().map(|bound| (results.collect(), bound));
            // Keep an unparsable condition as literal text, so that the format is later reported as not understood.
            self.literals_and_placeholders
                .extend(inner.chars().filter(|_| self.comparison_condition.is_none()).map(Some));
        } else {
            self.is_date |= inner.chars().all(|letter| "hms".contains(letter.to_ascii_lowercase()));
        }
    }
}

const fn is_placeholder(character: char) -> bool {
    matches!(character, '0'..='9' | '#' | '?')
}

const fn is_bidi_control(character: char) -> bool {
    matches!(character, '\u{200e}' | '\u{200f}' | '\u{61c}' | '\u{202a}'..='\u{202e}')
}

fn is_unit(word: &str) -> bool {
    word.starts_with(|first: char| first.is_alphabetic() || currency::is_currency_sign(first) || first == '%')
}
