//! Character classification for text normalisation.

use unicode_normalization::char::{canonical_combining_class, is_combining_mark, is_public_assigned};

const ZERO_WIDTH_NON_JOINER: char = '\u{200c}';
/// The Unicode combining class of the virama, the sign that joins consonants in Indic scripts.
const VIRAMA_COMBINING_CLASS: u8 = 9;
/// The Unicode blocks of the Indic scripts, from Devanagari to Sinhala.
const INDIC_BLOCKS: std::ops::RangeInclusive<char> = '\u{900}'..='\u{dff}';

/// Returns whether the character has the Unicode property `Default_Ignorable_Code_Point`, or is an interlinear
/// annotation mark.
pub(super) const fn is_invisible(character: char) -> bool {
    matches!(
        character,
        '\u{ad}'
            | '\u{34f}'
            | '\u{61c}'
            | '\u{115f}'..='\u{1160}'
            | '\u{17b4}'..='\u{17b5}'
            | '\u{180b}'..='\u{180f}'
            | '\u{200b}'..='\u{200f}'
            | '\u{202a}'..='\u{202e}'
            | '\u{2060}'..='\u{206f}'
            | '\u{3164}'
            | '\u{fe00}'..='\u{fe0f}'
            | '\u{feff}'
            | '\u{ffa0}'
            | '\u{fff0}'..='\u{fffb}'
            | '\u{1bca0}'..='\u{1bca3}'
            | '\u{1d173}'..='\u{1d17a}'
            | '\u{e0000}'..='\u{e0fff}'
    )
}

/// Returns whether the character is whitespace or is rendered as whitespace, like the blank Braille pattern and the
/// null note head.
pub(super) const fn is_blank(character: char) -> bool {
    character.is_whitespace() || matches!(character, '\u{2800}' | '\u{1d159}')
}

/// Returns whether the character is a control character, or is rendered as a generic box or not at all.
pub(super) fn is_unprintable(character: char) -> bool {
    character.is_control()
        || !is_public_assigned(character)
        || matches!(character, '\u{fffc}' | '\u{13430}'..='\u{1343f}' | '\u{16fe4}')
}

/// Returns whether the character is a purely typographic variant, such as a ligature, that can be replaced with its
/// Unicode compatibility decomposition. Superscripts, circled digits, fractions and `№` are excluded: `2²` differs from
/// `22`.
pub(super) const fn is_typographic_variant(character: char) -> bool {
    matches!(
        character,
        // Match the micro sign and the Latin digraphs.
        '\u{b5}' | '\u{132}'..='\u{133}' | '\u{1c4}'..='\u{1cc}' | '\u{1f1}'..='\u{1f3}'
            // Match dot leaders, the ellipsis and doubled punctuation marks.
            | '\u{2024}'..='\u{2026}' | '\u{203c}' | '\u{2047}'..='\u{2049}'
            // Match mathematical letters and Roman numerals.
            | '\u{2102}' | '\u{210a}'..='\u{2115}' | '\u{2119}'..='\u{211d}' | '\u{2124}'..='\u{2134}'
            | '\u{2139}' | '\u{2145}'..='\u{2149}' | '\u{2160}'..='\u{217f}'
            | '\u{1d400}'..='\u{1d7ff}' | '\u{1fbf0}'..='\u{1fbf9}'
            // Match CJK radicals, which replace ideographs in text copied from PDFs.
            | '\u{2e80}'..='\u{2fdf}'
            // Match ligatures, Arabic presentation forms, and small, full-width and half-width forms.
            | '\u{fb00}'..='\u{fdff}' | '\u{fe50}'..='\u{ffef}'
    )
}

/// Maps a typographic character that a word processor or input method substitutes, such as a curly quote, back to its
/// keyboard equivalent.
pub(super) fn keyboard_equivalent(character: char, previous: Option<char>) -> char {
    match character {
        '\u{2010}'..='\u{2015}' | '\u{2212}' | '\u{2043}' | '\u{2d7}' | '\u{58a}' | '\u{2796}' => '-',
        '\u{23af}' | '\u{2500}' | '\u{2501}' | '\u{2e3a}' | '\u{fe31}' | '\u{fe32}' => '-',
        // Convert the Japanese prolonged sound mark to a hyphen after a digit or cased letter. After kana, the mark
        // lengthens a vowel and must stay.
        '\u{30fc}' if previous.is_some_and(|it| it.is_ascii_digit() || it.is_uppercase() || it.is_lowercase()) => '-',
        '\u{2018}' | '\u{2019}' | '\u{201b}' | '\u{2032}' | '\u{b4}' | '\u{2b9}' | '\u{2bc}' => '\'',
        '\u{201c}'..='\u{201f}' | '\u{2033}' => '"',
        '\u{2044}' | '\u{2215}' | '\u{29f8}' | '\u{2571}' => '/',
        '\u{2216}' | '\u{29f5}' | '\u{29f9}' => '\\',
        '\u{2236}' | '\u{a789}' | '\u{2d0}' | '\u{2f8}' | '\u{589}' => ':',
        '\u{201a}' => ',',
        // Map each pair of look-alike characters to one character, because keyboards offer only one of the two:
        // Vietnamese Đ and Icelandic Ð, Turkish ş and Romanian ș, and the signs in N° and Nº.
        '\u{d0}' | '\u{189}' => '\u{110}',
        '\u{326}' if matches!(previous, Some('S' | 's' | 'T' | 't')) => '\u{327}',
        '\u{b0}' if matches!(previous, Some('N' | 'n')) => '\u{ba}',
        '\u{2217}' | '\u{204e}' => '*',
        '\u{2223}' => '|',
        '\u{223c}' | '\u{301c}' => '~',
        other => other,
    }
}

pub(super) const fn is_joiner(character: char) -> bool {
    matches!(character, ZERO_WIDTH_NON_JOINER | '\u{200d}')
}

/// Returns whether `character` is a zero-width joiner or non-joiner that visibly changes its neighbours, as in Persian
/// and in Indic scripts.
pub(super) fn is_visible_joiner(before: &str, character: char, next: Option<char>) -> bool {
    let Some(next) = next.filter(|next| is_joiner(character) && next.is_alphabetic() && !is_combining_mark(*next))
    else {
        return false;
    };
    let letter = before.chars().rev().find(|previous| !is_combining_mark(*previous));
    (before.ends_with(|previous| canonical_combining_class(previous) == VIRAMA_COMBINING_CLASS)
        && INDIC_BLOCKS.contains(&next))
        || (character == ZERO_WIDTH_NON_JOINER && letter.is_some_and(joins_next_letter) && is_arabic_letter(next))
}

const fn is_arabic_letter(character: char) -> bool {
    matches!(character, '\u{622}'..='\u{64a}' | '\u{66e}'..='\u{6d5}' | '\u{6ee}'..='\u{6ef}' | '\u{6fa}'..='\u{6fc}')
}

/// Returns whether the character is an Arabic letter that connects to the following letter.
const fn joins_next_letter(character: char) -> bool {
    is_arabic_letter(character)
        && !matches!(
            character,
            '\u{622}'..='\u{625}' | '\u{627}' | '\u{629}' | '\u{62f}'..='\u{632}' | '\u{648}' | '\u{671}'..='\u{677}'
                | '\u{688}'..='\u{699}' | '\u{6c0}' | '\u{6c3}'..='\u{6cb}' | '\u{6cd}' | '\u{6cf}' | '\u{6d2}'..='\u{6ef}'
        )
}
