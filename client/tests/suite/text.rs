//! Tests of reference normalisation, and of escaping text for display.

use client::{ReferenceFault, ReferenceForms, look_alike, plain_text, quoted_text, visible_text};
use proptest::prelude::*;

fn normalise_reference(text: &str) -> Result<String, ReferenceFault> {
    Ok(text.parse::<ReferenceForms>()?.for_new()?.to_string())
}

#[test]
fn visually_identical_texts_normalise_to_the_same_reference() {
    let invisible = "\u{ad}\u{34f}\u{61c}\u{115f}\u{180e}\u{200b}\u{200c}\u{200d}\u{200e}\u{200f}\u{202a}\u{202c}\u{2060}\
                     \u{2066}\u{2069}\u{3164}\u{fe0f}\u{feff}\u{ffa0}\u{e0041}\u{e0100}";
    let blanks = "\u{a0}\u{1680}\u{2003}\u{2007}\u{2009}\u{2028}\u{2029}\u{202f}\u{205f}\u{2800}\u{3000}";
    for character in invisible.chars() {
        assert_eq!(
            normalise_reference(&format!("{character}IN{character}V-2{character}")).unwrap(),
            "INV-2",
            "{character:?}"
        );
    }
    for character in blanks.chars() {
        assert_eq!(
            normalise_reference(&format!("{character}INV{character} 2{character}")).unwrap(),
            "INV 2",
            "{character:?}"
        );
    }
    for dash in "\u{2010}\u{2011}\u{2012}\u{2013}\u{2014}\u{2212}\u{ff0d}\u{fe63}\u{30fc}".chars() {
        assert_eq!(normalise_reference(&format!("INV{dash}2")).unwrap(), "INV-2", "{dash:?}");
    }
    for (input, plain) in [
        ("INV  2", "INV 2"),
        ("Mu\u{308}ller", "Müller"),
        ("Mu\u{200b}\u{308}\u{308}ller", "Müller"),
        ("\u{212b}-1", "Å-1"),
        ("ＩＮＶ－２", "INV-2"),
        ("o\u{fb03}ce", "office"),
        ("𝐈𝐍𝐕-𝟐", "INV-2"),
        ("Q\u{2163}", "QIV"),
        ("O\u{2019}Neil", "O'Neil"),
        ("ｾｲｷｭｳｼｮ ｶﾞ", "セイキュウショ ガ"),
        ("\u{406}NV-2", "INV-2"),
        ("I\u{39d}V-2", "INV-2"),
        ("\u{410}\u{412}\u{421}-1", "ABC-1"),
        ("Счёт OOO", "Счёт \u{41e}\u{41e}\u{41e}"),
        ("Cч\u{eb}т 5", "Счёт 5"),
        ("Д\u{6f}г\u{6f}в\u{6f}\u{70}N5", "ДоговорN5"),
        ("H\u{d0}-1", "H\u{110}-1"),
        ("Ia\u{219}i-1", "Ia\u{15f}i-1"),
        ("N\u{b0}1", "N\u{ba}1"),
        ("i\u{307}zmir-1", "izmir-1"),
        ("ΤIMΟΛOΓIO", "ΤΙΜΟΛΟΓΙΟ"),
        ("در\u{200c}یافت", "دریافت"),
    ] {
        assert_eq!(normalise_reference(input).unwrap(), plain, "{input:?}");
    }
    assert_eq!(normalise_reference(&"e\u{301}".repeat(70)).unwrap(), "é".repeat(70));
}

#[test]
fn legitimate_references_stay_unchanged_and_distinct() {
    let legitimate = [
        "INV-10",
        "inv-10",
        "INV-1O",
        "INV-l0",
        "INV 10",
        "INV10",
        "INV-1⁰",
        "Muller",
        "Müller",
        "請求書-2026-001",
        "コーヒー豆 3",
        "فاتورة ١٢٣",
        "پیش\u{200c}فاکتور ۱۲",
        "پیشفاکتور ۱۲",
        "Счёт № 5 от 01.02",
        "СЧЕТ-17",
        "АКТ о приёмке с ООО Ромашка, ISO-1",
        "ΑΠΟ ΤΟ ΔΕΛΤΙΟ 3",
        "Оплата INV-7",
        "Τιμολόγιο 12",
        "חשבונית 7",
        "청구서-1",
        "क्\u{200d}ष 1",
        "ใบแจ้งหนี้ 1",
        "Hóa đơn số 1",
        "açıklama ıı",
        "Հաշիվ 1",
        "Nº 5",
        "Œuvre ß ø",
        "½ 🎉",
    ];
    for (index, text) in legitimate.iter().enumerate() {
        assert_eq!(normalise_reference(text).as_deref(), Ok(*text));
        assert_eq!(text.parse::<ReferenceForms>().unwrap().earlier(), []);
        assert_eq!(visible_text(text), *text);
        assert!(legitimate[..index].iter().all(|other| !look_alike(text, other)), "{text}");
    }
}

#[test]
fn a_refused_reference_names_the_bad_character_and_can_still_be_looked_up() {
    for (text, cause) in [
        ("INV-\u{202e}1234-X", "U+202E"),
        ("\u{202d}INV", "U+202D"),
        ("M\u{fffd}ller", "U+FFFD"),
        ("INV\u{e000}", "U+E000"),
        ("INV\u{ffff}", "U+FFFF"),
        ("\u{13aa}BC-1", "U+13AA"),
        ("\u{a4ee}-1", "U+A4EE"),
        ("b\u{585}nd", "U+0585"),
        ("\u{200b}\u{a0}", "invisible"),
    ] {
        assert!(normalise_reference(text).unwrap_err().to_string().contains(cause), "{text:?}");
        assert_eq!(text.parse::<ReferenceForms>().unwrap().earlier()[0].as_str(), text);
    }
}

#[test]
fn earlier_reference_forms_are_listed_before_the_normalised_form() {
    let forms = "A\u{a0}1".parse::<ReferenceForms>().unwrap().with_earlier(&["B", "", "A 1", "B"].map(str::to_owned));
    assert_eq!(forms.all().map(ToString::to_string).collect::<Vec<_>>(), ["A\u{a0}1", "B", "A 1"]);
}

#[test]
fn invisible_characters_are_escaped() {
    assert_eq!(visible_text("INV-\u{202e}1234-X\u{a0}\u{3164}\u{1b}"), "INV-<U+202E>1234-X<U+00A0><U+3164><U+001B>");
    assert_eq!(quoted_text("a\" of \\"), r#""a\" of \\""#);
}

#[test]
fn normalisation_is_idempotent() {
    let tricky = "[ aCeNIyis1\u{307}\u{326}\u{a0}\u{b4}\u{b5}\u{2bc}\u{300}\u{306}\u{308}\u{323}\u{391}-\u{3c9}\u{400}-\u{45f}\u{4ae}\u{4c0}\u{627}\u{628}\
                  \u{64e}\u{915}\u{94d}\u{1100}\u{1161}\u{200b}-\u{200d}\u{2013}\u{30ab}\u{30fc}\u{fe70}\u{ff70}\u{ff9e}\u{ffe3}]{0,8}";
    let joined = "[ \u{627}\u{628}\u{64e}\u{915}\u{93c}\u{94d}\u{200b}-\u{200d}\u{30fc}a\u{410}\u{2bc}]{0,6}";
    let config = proptest::test_runner::Config { cases: 20_000, failure_persistence: None, ..Default::default() };
    let random = proptest::test_runner::TestRng::deterministic_rng(config.rng_algorithm);
    let mut runner = proptest::test_runner::TestRunner::new_with_rng(config, random);
    let is_stable = runner.run(&prop_oneof![tricky, joined, "\\PC{0,6}"], |text| {
        let plain = plain_text(&text);
        prop_assert_eq!(plain_text(&plain), &*plain);
        Ok(())
    });
    assert_eq!(is_stable, Ok(()));
}
