//! Compares headings and values with lists of words, whatever their letter case, accents and punctuation.

/// A space-separated list of words, normalised by [`normalised_key`]. `cancel*` matches words that start with `cancel`,
/// and `*betrag` matches words that contain `betrag`.
#[derive(Debug, Clone, Copy)]
pub(super) struct WordList(pub(super) &'static str);

impl WordList {
    pub(super) fn matches(self, key: &str) -> bool {
        self.0.split(' ').any(|word| match (word.strip_prefix('*'), word.strip_suffix('*')) {
            (Some(part), _) => key.contains(part),
            (_, Some(start)) => key.starts_with(start),
            (None, None) => key == word,
        })
    }

    /// Whether the list matches the whole of `text` or any word in it.
    pub(super) fn occurs_in(self, text: &str) -> bool {
        self.matches(&normalised_key(text)) || normalised_words(text).iter().any(|word| self.matches(word))
    }
}

/// Reduces `text` to lower-case letters and digits, and removes the most common accents.
pub(crate) fn normalised_key(text: &str) -> String {
    let strip_accent = |letter| match letter {
        'ä' | 'à' | 'â' | 'á' => 'a',
        'ç' => 'c',
        'é' | 'è' | 'ê' | 'ë' => 'e',
        'í' | 'î' | 'ï' => 'i',
        'ñ' => 'n',
        'ö' | 'ó' | 'ô' | 'º' => 'o',
        'ü' | 'ú' | 'û' | 'ù' => 'u',
        other => other,
    };
    text.chars()
        .flat_map(char::to_lowercase)
        .filter(|character| character.is_alphanumeric())
        .map(strip_accent)
        .collect()
}

/// Splits `text` into normalised words, including at `camelCase` boundaries.
pub(super) fn normalised_words(text: &str) -> Vec<String> {
    let (mut spaced, mut was_lower) = (String::with_capacity(text.len()), false);
    for character in text.chars() {
        if std::mem::replace(&mut was_lower, character.is_lowercase()) && character.is_uppercase() {
            spaced.push(' ');
        }
        spaced.push(if character.is_ascii_punctuation() { ' ' } else { character });
    }
    spaced.split_whitespace().map(normalised_key).filter(|word| !word.is_empty()).collect()
}
