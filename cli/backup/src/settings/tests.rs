#![expect(clippy::unwrap_used, reason = "tests")]

use super::*;

#[test]
fn quotes_comments_and_line_endings_are_parsed() {
    for (text, expected) in [
        ("\u{feff}# keys\r\nexport\tA = \"x$y\"\r\n\r\n", Some("x$y")),
        ("B=1\rA=p/q+r=\rC=2", Some("p/q+r=")),
        ("A='a$B #c\"d' # comment", Some("a$B #c\"d")),
        ("A=a#b\t# it's new", Some("a#b")),
        (r#"A="pa\$WORD \"b\" \\ \n""#, Some(r#"pa$WORD "b" \ \n"#)),
        (r#"A={"key": "a\nb"}"#, Some(r#"{"key": "a\nb"}"#)),
        ("A=\nA=b", Some("b")),
        ("A= # unset", None),
        ("A=''", None),
    ] {
        assert_eq!(StorageSettings::parse(text).unwrap().get("A"), expected, "{text:?}");
    }
}

#[test]
fn ambiguous_lines_are_refused_without_revealing_values() {
    for (line, expected) in [
        ("hunter2", "not a variable"),
        ("aws_secret = hunter2", "not a variable"),
        ("B=hunter2", "second time"),
        ("A=hunter2's", "single quote"),
        (r"A='hunter2\'", "final backslash"),
        ("A=\"hunter2", "no closing quote"),
        ("A='hunter2'3", "after its closing quote"),
        ("A=\"${hunter2}\"", "not expanded"),
        ("A=$HOME/hunter2", "not expanded"),
    ] {
        let refusal = StorageSettings::parse(&format!("B=1\r\n{line}")).unwrap_err().to_string();
        assert!(
            refusal.starts_with("line 2") && refusal.contains(expected) && !refusal.contains("hunter2"),
            "{refusal}"
        );
    }
    assert_eq!(format!("{:?}", StorageSettings::parse("A=hunter2").unwrap()), r#"StorageSettings(["A"])"#);
}

#[test]
fn a_utf16_file_is_read_and_an_oversized_file_is_refused() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "\u{feff}AWS_REGION=a\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>())
        .unwrap();
    let in_environment =
        StorageSettings::from_variables([("\u{feff}AWS_REGION", "\"a\"\r"), ("AWS_SESSION_TOKEN", "")]);
    assert_eq!(StorageSettings::read_file(file.path()).unwrap(), in_environment);
    assert!(StorageSettings::read_file(Path::new("/dev/zero")).unwrap_err().to_string().contains("64 KiB"));
}

#[test]
fn settings_are_checked_without_the_network() {
    for (location, text, expected) in [
        ("/var/backups", "AWS_ENDPOINT_URL=hunter2", ""),
        ("s3://b/p", "AWS_ENDPOINT_URL=http://[::1]:9000/\nAWS_ALLOW_HTTP=True", ""),
        ("s3://b/p", "AWS_CA_BUNDLE=/on/another/host.pem\nAWS_CHECKSUM_ALGORITHM=none", ""),
        ("gs://b/p", "GOOGLE_APPLICATION_CREDENTIALS=/on/another/host.json", ""),
        ("ftp://b/p", "", "not a supported location"),
        ("s3://b/p", "AWS_ENDPOINT_URL=http://hunter2", "AWS_ALLOW_HTTP=true"),
        (
            "s3://b/p",
            "AWS_ENDPOINT_URL=https://a\nAWS_ENDPOINT_URL_S3=hunter2:9000",
            "AWS_ENDPOINT_URL_S3 is not",
        ),
        ("s3://b/p", "AWS_ENDPOINT=https://hunter2:90000", "AWS_ENDPOINT is not"),
        ("s3://b/p", "AWS_REGION=EU (hunter2)", "AWS_REGION"),
        ("s3://b/p", "AWS_SECRET_ACCESS_KEY=hunter2", "AccessKeyId"),
        ("s3://b/p", "AWS_TIMEOUT=hunter2", "AWS_TIMEOUT"),
        ("s3://b/p", "AWS_CHECKSUM_ALGORITHM=hunter2", "AWS_CHECKSUM_ALGORITHM"),
        ("s3://b/p", "AWS_CA_BUNDLE=Cargo.toml", "holds no certificate"),
        ("gs://b/p", "GOOGLE_SERVICE_ACCOUNT_KEY=hunter2", "GOOGLE_*"),
        ("az://b/p", "AZURE_STORAGE_ACCOUNT_KEY=hunter2", "AZURE_*"),
    ] {
        let refusal = StorageSettings::parse(text)
            .unwrap()
            .validate_for_location(location)
            .err()
            .map(|it| it.0)
            .unwrap_or_default();
        assert_eq!(refusal.is_empty(), expected.is_empty(), "{text}: {refusal}");
        assert!(refusal.contains(expected) && !refusal.contains("hunter2"), "{text}: {refusal}");
    }
}
