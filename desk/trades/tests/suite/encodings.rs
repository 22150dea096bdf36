//! Tests that a file must use a single encoding, and that a wrongly decoded reference is not treated as a new
//! reference.

use std::io::Cursor;

use crate::reading::{options, read, review_file};

const HEADER: &[u8] = b"ref,to,amount,note\n";

fn utf16(text: &str) -> Vec<u8> {
    text.encode_utf16().flat_map(u16::to_le_bytes).collect()
}

#[test]
fn mixed_encodings_are_refused_with_the_line() {
    let (unicode, latin, plain) =
        ("Müller-1,bob,1 USD\n".as_bytes(), b"J\xf6rg-1,bob,1 USD\n", b"P,bob,1 USD\r\n".repeat(9_000));
    let wide = utf16("\u{feff}ref,to,amount\nP,bob,1 USD\n");
    let swapped: Vec<u8> = "\u{feff}Q,bob,1 USD\n".encode_utf16().flat_map(u16::to_be_bytes).collect();
    let files: [(&[&[u8]], &str); 10] = [
        (&[HEADER, unicode, latin], "line 3 is not UTF-8, but line 2 is"),
        (&[HEADER, latin, &plain, unicode], "line 2 is not UTF-8, but line 9003 is"),
        (&[HEADER, unicode, &plain, b"Q,bob,1 USD,\xe9"], "line 9003 is not UTF-8, but line 2 is"),
        (&[HEADER, b"M\xc3\xbcller-1,bob,1 USD,gr\xfcn\n"], "line 2 is partly UTF-8"),
        (&[HEADER, latin, b"\xef\xbb\xbf", HEADER], "line 2 is not UTF-8, but line 3 is"),
        (&[HEADER, &plain, &wide], "line 9002 is not text, or is UTF-16"),
        (&[HEADER, &wide[2..]], "line 2 is not text, or is UTF-16"),
        (&[&wide, b"Q-1,bob,1.00 USD,late\n"], "line 3 is not UTF-16LE"),
        (&[&wide, &swapped], "line 3 is not UTF-16LE"),
        (&[&wide, b"Q"], "line 3 is not UTF-16LE"),
    ];
    for (parts, cause) in files {
        let found = read(parts.concat()).concat();
        assert!(found.starts_with("refused: ") && found.contains(cause), "{cause}: {found}");
    }
}

#[test]
fn a_single_encoding_is_not_reported_as_mixed() {
    assert_eq!(read([HEADER, b"P,bob,1 USD,\x84Gru\xdf\x93 \xab\xa0r\xe9gl\xe9\xa0\xbb\n"].concat()).len(), 1);
    let with_bom = "\u{feff}ref,to,amount,note\nMüller-1,bob,1 USD,東京証券取引所の取引について\n";
    for file in [with_bom.repeat(2).into_bytes(), utf16(&with_bom.repeat(2))] {
        assert_eq!(read(file), ["Müller-1: alice pay bob 1 USD"; 2]);
    }
    // Use a long file of multi-byte characters, so that characters are split across read buffers.
    assert_eq!(
        read([HEADER, "P,bob,1 USD,€€€€€€€€€€€€€€€€€€€€€€€€€€€€€€€€\n".repeat(3_000).as_bytes()].concat()).len(),
        3_000
    );
}

#[test]
fn a_garbled_reference_fails() {
    let references: [(&[u8], &str); 11] = [
        ("MÃ¼ller-1".as_bytes(), "is garbled"),
        ("Aâ€“1".as_bytes(), "is garbled"),
        ("M√ºller-1".as_bytes(), "is garbled"),
        ("M\u{fffd}ller-1".as_bytes(), "has lost a character"),
        (b"M?ller-1", "has lost a character"),
        (b"M\x81ller-1", "is garbled"),
        (b"M\x84rz-1", "a code page other than"),
        (b"M\x9fller-1", "a code page other than"),
        (b"\xd1\xf7\xe5\xf2\xe0\xec\xe8-1", "a code page other than"),
        (b"Soci\xe9t\xe9-N\xb01", "Société-N°1: alice pay"),
        ("Šiauliai-Größe-1".as_bytes(), "Šiauliai-Größe-1: alice pay"),
    ];
    for (reference, expected) in references {
        let found = read([HEADER, reference, b",bob,1 USD"].concat()).concat();
        assert!(found.contains(expected), "{expected}: {found}");
    }
}

#[test]
fn a_line_lists_alternative_references_that_an_earlier_upload_may_have_used() {
    let earlier = |file: &str, columns: &str| {
        let mut options = options();
        options.mapping_overrides.set_option("columns", columns).unwrap();
        let (review, text) = review_file(file.as_bytes(), options).unwrap();
        review.read_lines(Cursor::new(text)).unwrap().next().unwrap().unwrap().legacy_references
    };
    assert_eq!(earlier("ref,to,amount\nMüller-1,bob,1 USD", ""), ["MÃ¼ller-1"]);
    assert_eq!(earlier("ref,deal,to,amount\nA,B,bob,1 USD", "deal:reference,ref:ignore"), ["A"]);
    assert_eq!(earlier("ref,to,amount\nF2\u{a0},bob,1 USD", ""), ["F2Â"]);
    assert_eq!(earlier("ref,to,amount\nSocietà,bob,1 USD", ""), ["SocietÃ"]);
    assert!(earlier("ref,to,amount\nA,bob,1 USD", "").is_empty());
}
