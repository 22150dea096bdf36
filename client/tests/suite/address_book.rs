//! Tests of party names and the address book file.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};

use client::{AddressBook, Key, NameFault};
use ledger::Party;

fn party(seed: u8) -> Party {
    Key::from_seed([seed; 32]).party()
}

#[test]
fn look_alike_names_are_treated_as_the_same_name() {
    let names = [
        ("Société Générale", "SOCIE\u{301}TE\u{301}\u{a0} générale"),
        ("0161", "０１６１"),
        ("529900T8BM49AURSDO55", "529900t8bm49aursdo55"),
        ("deutdeff", "DEUTDEFFXXX"),
        ("bnpafrppxxx", "BNPAFRPP"),
        ("Brown, Smith & Co. A/S", "brown, smith & co. a/s "),
        ("L'Oréal", "L\u{2019}Oréal"),
        ("ООО Ромашка", "ооо ромашка"),
        ("Straße 1", "STRASSE 1"),
        ("三菱UFJ銀行", "三菱ＵＦＪ銀行"),
        ("alice", "\u{430}lice\u{200b}"),
    ];
    let (mut book, directory) = (AddressBook::default(), tempfile::tempdir().unwrap());
    (1..).zip(names).for_each(|(seed, (name, _))| book.name_party(name, party(seed)).unwrap());
    book.name_asset(book.asset("USD@société générale").unwrap()).unwrap();
    book.name_party("a second name", party(1)).unwrap();
    book.save(&directory.path().join("book")).unwrap();
    let mut loaded = AddressBook::load(&directory.path().join("book")).unwrap();
    assert_eq!(loaded, book);
    for (seed, (name, other)) in (1..).zip(names) {
        assert_eq!((loaded.party(other), loaded.name_of(&party(seed))), (Ok(party(seed)), Some(name)), "{other}");
        assert!(matches!(loaded.name_party(other, party(99)), Err(NameFault::Taken(..))), "{other}");
        assert!(AddressBook::is_same_name(name, other));
    }
    assert!(matches!(book.party("DEUTDEFF500"), Err(NameFault::Unknown(_))));
    assert!(book.party("161").unwrap_err().to_string().contains("spreadsheet"));
    assert!(book.party("Societe Generale").unwrap_err().to_string().contains("Société Générale"));
}

#[test]
fn no_name_can_be_mistaken_for_an_address_or_a_formula() {
    let (key, address) = (party(1).to_string(), party(1).address());
    let imitation = address.replacen('p', "\u{440}", 1);
    let texts = [
        &key,
        &format!("0x{key}"),
        &format!("0{}", &key[2..]),
        &address,
        &imitation,
        "=1+1",
        "../x",
        "a@b",
        "a\u{202e}b",
        "",
    ];
    for text in texts {
        assert!(matches!(AddressBook::valid_name(text), Err(NameFault::Syntax(_))), "{text}");
    }
}

#[test]
fn an_existing_address_book_may_map_short_and_long_bics_to_different_parties() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let [one, other] = [1, 2].map(|seed| party(seed).address());
    fs::write(&file, format!("[parties]\ndeutdeff = \"{one}\"\ndeutdeffxxx = \"{other}\"\n")).unwrap();
    let book = AddressBook::load(file.path()).unwrap();
    assert_eq!(["DEUTDEFF", "DEUTDEFFXXX"].map(|name| book.party(name).unwrap()), [party(1), party(2)]);
}

#[test]
fn saving_preserves_comments_formatting_links_and_permissions() {
    let directory = tempfile::tempdir().unwrap();
    let [real, link, hard] = ["real", "link", "hard"].map(|name| directory.path().join(name));
    let [zoe, bank, new] = [1, 2, 3].map(|seed| party(seed).address());
    let start =
        format!("\u{feff}# ours\r\n[parties]\r\nZoe   = '{zoe}' # checked\r\n\r\n# main\r\nbank = \"{bank}\"\r\n");
    let end = "\r\n[assets]\r\nUSD = \"BANK\"\r\n# the end\r\n";
    fs::write(&real, format!("{start}{end}")).unwrap();
    fs::set_permissions(&real, fs::Permissions::from_mode(0o640)).unwrap();
    symlink("real", &link).unwrap();
    let mut book = AddressBook::load(&link).unwrap();
    book.name_party("A & B", party(3)).unwrap();
    book.save(&link).unwrap();
    assert_eq!(fs::read_to_string(&real).unwrap(), format!("{start}\"A & B\" = \"{new}\"\r\n{end}"));
    assert!(link.is_symlink());
    assert_eq!(fs::metadata(&real).unwrap().permissions().mode() & 0o777, 0o640);

    fs::hard_link(&real, &hard).unwrap();
    book.name_party("later", party(4)).unwrap();
    book.save(&link).unwrap();
    assert_eq!(AddressBook::load(&hard).unwrap(), book);
}

#[test]
fn saving_preserves_concurrent_changes() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("book");
    let mut stale = AddressBook::load(&path).unwrap();
    std::thread::scope(|scope| {
        for seed in 1..=8 {
            let (mut book, path) = (stale.clone(), &path);
            book.name_party(&format!("p{seed}"), party(seed)).unwrap();
            scope.spawn(move || book.save(path).unwrap());
        }
    });
    let mut merged = AddressBook::load(&path).unwrap();
    assert_eq!(merged.parties().count(), 8);
    stale.name_party("p1", party(9)).unwrap();
    assert!(stale.save(&path).unwrap_err().to_string().contains("concurrently"));

    // saving must not restore entries that another user removed
    fs::write(&path, "# empty\n").unwrap();
    merged.name_party("p9", party(9)).unwrap();
    merged.save(&path).unwrap();
    assert_eq!(
        fs::read_to_string(&path).unwrap(),
        format!("# empty\n\n[parties]\np9 = \"{}\"\n\n[assets]\n", party(9).address())
    );
    // Saving an address book that was not loaded from this file must replace the file's entries.
    AddressBook::default().save(&path).unwrap();
    assert_eq!(AddressBook::load(&path).unwrap(), AddressBook::default());
}
