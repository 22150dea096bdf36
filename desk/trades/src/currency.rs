//! Signs and other ways to write a currency.

/// Signs that stand for one currency.
const SIGNS: [(&str, &str); 24] = [
    ("€", "EUR"),
    ("£", "GBP"),
    ("₹", "INR"),
    ("₩", "KRW"),
    ("₽", "RUB"),
    ("₺", "TRY"),
    ("₪", "ILS"),
    ("₴", "UAH"),
    ("₦", "NGN"),
    ("₱", "PHP"),
    ("฿", "THB"),
    ("₫", "VND"),
    ("zł", "PLN"),
    ("Kč", "CZK"),
    ("US$", "USD"),
    ("C$", "CAD"),
    ("CA$", "CAD"),
    ("A$", "AUD"),
    ("AU$", "AUD"),
    ("NZ$", "NZD"),
    ("HK$", "HKD"),
    ("S$", "SGD"),
    ("MX$", "MXN"),
    ("R$", "BRL"),
];
/// Signs that several currencies share.
const SHARED_SIGNS: [(&str, &str); 6] = [
    (
        "$",
        "USD USDC USDT CAD AUD NZD SGD HKD TWD BMD BSD BBD BZD BND FJD GYD JMD KYD LRD NAD SBD SRD TTD XCD MXN ARS CLP COP UYU",
    ),
    ("¥", "JPY CNY CNH"),
    ("kr", "DKK SEK NOK ISK"),
    ("kr.", "DKK SEK NOK ISK"),
    ("Fr.", "CHF"),
    ("¢", ""),
];
/// Hundredths, and the currency of which they are.
const HUNDREDTHS: [(&str, &str); 10] = [
    ("GBp", "GBP"),
    ("GBX", "GBP"),
    ("GBx", "GBP"),
    ("ZAc", "ZAR"),
    ("ZAC", "ZAR"),
    ("USd", "USD"),
    ("USX", "USD"),
    ("EUr", "EUR"),
    ("ILa", "ILS"),
    ("ILA", "ILS"),
];
const CODES: &str =
    "USD EUR GBP JPY CHF CAD AUD NZD SEK NOK DKK PLN CZK HUF CNY CNH HKD SGD INR KRW BRL MXN ZAR ILS AED SAR";

pub(crate) const fn is_sign(character: char) -> bool {
    matches!(character, '$' | '¢' | '£' | '¥' | '฿' | '\u{20a0}'..='\u{20bf}')
}

/// The currency of a sign that has only one. Other names stay as they are.
pub(crate) fn of_sign(name: &str) -> &str {
    SIGNS.iter().find(|(sign, _)| *sign == name).map_or(name, |(_, code)| code)
}

pub(crate) fn is_shared_sign(name: &str) -> bool {
    SHARED_SIGNS.iter().any(|(sign, _)| *sign == name)
}

/// The currency of which this name means hundredths.
pub(crate) fn of_hundredths(name: &str) -> Option<&'static str> {
    HUNDREDTHS.iter().find(|(unit, _)| *unit == name).map(|(_, code)| *code)
}

/// Whether a value is recognised as a currency, even if nothing else says that it is one.
pub(crate) fn is_well_known(name: &str) -> bool {
    name.len() <= 4 && (CODES.split(' ').any(|code| code == of_sign(name)) || of_hundredths(name).is_some())
}

/// Whether a sign or a name can stand for this asset.
pub(crate) fn agrees(name: &str, asset: &str) -> bool {
    let symbol = |name: &str| name.split('@').next().unwrap_or_default().to_ascii_uppercase();
    match SHARED_SIGNS.iter().find(|(sign, _)| *sign == name) {
        Some((_, codes)) => codes.split(' ').any(|code| code == symbol(asset)),
        None if name.contains('@') && asset.contains('@') => name.to_lowercase() == asset.to_lowercase(),
        None => symbol(of_sign(name)) == symbol(asset),
    }
}
