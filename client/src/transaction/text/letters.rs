//! Normalisation of homoglyphs: letters that look the same in Latin, Cyrillic and Greek.

use unicode_normalization::UnicodeNormalization;
use unicode_normalization::char::is_combining_mark;
use unicode_security::{GeneralSecurityProfile, skeleton};

/// The placeholder in [`LATIN_CYRILLIC_GREEK_HOMOGLYPHS`] for a script that has no matching letter.
const NO_HOMOGLYPH: char = '\0';

/// Letters that look the same. Each row has the Latin, Cyrillic and Greek letter, in that order.
#[rustfmt::skip]
const LATIN_CYRILLIC_GREEK_HOMOGLYPHS: [[char; 3]; 39] = [
    ['A', '\u{410}', '\u{391}'], ['B', '\u{412}', '\u{392}'], ['C', '\u{421}', '\u{3f9}'],
    ['E', '\u{415}', '\u{395}'], ['H', '\u{41d}', '\u{397}'], ['I', '\u{406}', '\u{399}'],
    ['J', '\u{408}', '\u{37f}'], ['K', '\u{41a}', '\u{39a}'], ['M', '\u{41c}', '\u{39c}'],
    ['N', NO_HOMOGLYPH, '\u{39d}'], ['O', '\u{41e}', '\u{39f}'], ['P', '\u{420}', '\u{3a1}'],
    ['Q', '\u{51a}', NO_HOMOGLYPH], ['S', '\u{405}', NO_HOMOGLYPH], ['T', '\u{422}', '\u{3a4}'],
    ['V', '\u{474}', NO_HOMOGLYPH], ['W', '\u{51c}', NO_HOMOGLYPH], ['X', '\u{425}', '\u{3a7}'],
    ['Y', '\u{423}', '\u{3a5}'], ['Z', NO_HOMOGLYPH, '\u{396}'], ['a', '\u{430}', NO_HOMOGLYPH],
    ['c', '\u{441}', '\u{3f2}'], ['d', '\u{501}', NO_HOMOGLYPH], ['e', '\u{435}', NO_HOMOGLYPH],
    ['h', '\u{4bb}', NO_HOMOGLYPH], ['i', '\u{456}', NO_HOMOGLYPH], ['j', '\u{458}', '\u{3f3}'],
    ['l', '\u{4cf}', NO_HOMOGLYPH], ['o', '\u{43e}', '\u{3bf}'], ['p', '\u{440}', '\u{3c1}'],
    ['q', '\u{51b}', NO_HOMOGLYPH], ['s', '\u{455}', NO_HOMOGLYPH], ['v', '\u{475}', '\u{3bd}'],
    ['w', '\u{51d}', NO_HOMOGLYPH], ['x', '\u{445}', NO_HOMOGLYPH], ['y', '\u{443}', NO_HOMOGLYPH],
    [NO_HOMOGLYPH, '\u{413}', '\u{393}'], [NO_HOMOGLYPH, '\u{41f}', '\u{3a0}'], [NO_HOMOGLYPH, '\u{424}', '\u{3a6}'],
];

/// Converts look-alike letters so that each word uses a single script, trying Latin, Cyrillic and Greek in that order.
/// If the text is unambiguously Cyrillic or Greek, that script is tried first, so that a Russian sentence is unchanged.
pub(super) fn unify_homoglyphs(text: &str) -> String {
    let mut letters: Vec<char> = text.nfd().collect();
    let is_only_in =
        |script, letter| (0..3).all(|other| homoglyph_in_script(other, letter).is_some() == (other == script));
    let only_script = |letter| (0..3).find(|script| is_only_in(*script, letter));
    let preferred_script = (1..3).find(|script| letters.iter().any(|letter| is_only_in(*script, *letter)));
    for word in
        letters.split_mut(|character| homoglyph_script_index(*character).is_none() && !is_combining_mark(*character))
    {
        let has_all = |script: usize, fits: fn(char) -> bool| {
            word.iter()
                .all(|letter| is_combining_mark(*letter) || homoglyph_in_script(script, *letter).is_some_and(fits))
        };
        let common = preferred_script.filter(|script| has_all(*script, is_common_cyrillic_or_greek));
        let common = common.or_else(|| (0..3).find(|script| has_all(*script, |_| true)));
        // in a mixed-script word such as `ДоговорN5`, use the script of the most recent unambiguous letter
        let mut current_script = word.iter().find_map(|letter| only_script(*letter));
        for letter in word {
            current_script = only_script(*letter).or(current_script);
            let nearby = current_script
                .and_then(|script| homoglyph_in_script(script, *letter))
                .filter(|homoglyph| is_common_cyrillic_or_greek(*homoglyph));
            let first_homoglyph = || (0..3).find_map(|script| homoglyph_in_script(script, *letter));
            *letter = common
                .and_then(|script| homoglyph_in_script(script, *letter))
                .or(nearby)
                .or_else(first_homoglyph)
                .unwrap_or(*letter);
        }
    }
    letters.into_iter().nfc().collect()
}

/// Returns whether the letter is in the Russian or Greek alphabet, or is one of the Latin-looking letters that
/// Ukrainian, Kazakh and Chechen add.
const fn is_common_cyrillic_or_greek(letter: char) -> bool {
    matches!(letter, '\u{410}'..='\u{44f}' | '\u{456}' | '\u{4ae}' | '\u{4c0}' | '\u{391}'..='\u{3c9}')
}

/// Finds a rare or Armenian letter that imitates a Latin letter or digit in a word that otherwise reads as Latin.
pub(super) fn find_latin_lookalike(text: &str) -> Option<char> {
    let imitates = |letter: &char| {
        let is_armenian = matches!(letter, '\u{531}'..='\u{586}');
        let is_rare = !letter.identifier_allowed() && [*letter].into_iter().nfkd().eq([*letter]);
        let looks_latin = || skeleton(letter.encode_utf8(&mut [0; 4])).all(|shape| shape.is_ascii_alphanumeric());
        // exempt Armenian text, which has short words that consist entirely of Latin-looking letters
        let is_foreign = is_rare || (is_armenian && !text.chars().any(is_unambiguously_armenian));
        !letter.is_ascii() && is_foreign && looks_latin()
    };
    let words = text.split(|character: char| !character.is_alphabetic());
    words
        .filter(|word| word.chars().all(|it| homoglyph_script_index(it) == Some(0) || imitates(&it)))
        .flat_map(str::chars)
        .find(imitates)
}

fn is_unambiguously_armenian(letter: char) -> bool {
    matches!(letter, '\u{531}'..='\u{586}') && !skeleton(letter.encode_utf8(&mut [0; 4])).all(|shape| shape.is_ascii())
}

/// Returns the letter's script as a column of [`LATIN_CYRILLIC_GREEK_HOMOGLYPHS`]: 0 for Latin, 1 for Cyrillic and 2
/// for Greek.
fn homoglyph_script_index(letter: char) -> Option<usize> {
    match letter {
        _ if !letter.is_alphabetic() => None,
        'A'..='z' | '\u{c0}'..='\u{2af}' | '\u{1e00}'..='\u{1eff}' => Some(0),
        '\u{400}'..='\u{52f}' => Some(1),
        '\u{370}'..='\u{3ff}' => Some(2),
        _ => None,
    }
}

fn homoglyph_in_script(script: usize, letter: char) -> Option<char> {
    if homoglyph_script_index(letter) == Some(script) {
        return Some(letter);
    }
    // Map the Cyrillic letters palochka and straight U to the Latin `I` and `Y`. They are missing from the homoglyph
    // table, which has room for only one Cyrillic look-alike of each letter.
    let letter = match letter {
        '\u{4c0}' => 'I',
        '\u{4ae}' => 'Y',
        other => other,
    };
    LATIN_CYRILLIC_GREEK_HOMOGLYPHS
        .iter()
        .find(|shape| shape.contains(&letter))?
        .get(script)
        .copied()
        .filter(|homoglyph| *homoglyph != NO_HOMOGLYPH)
}
