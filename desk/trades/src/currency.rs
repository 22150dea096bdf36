//! Recognises currency signs, codes and local names.

use std::collections::BTreeMap;
use std::sync::LazyLock;

/// Currency signs that are unique to one currency, with its ISO code.
const UNAMBIGUOUS_CURRENCY_SIGNS: [(&str, &str); 26] = [
    ("￡", "GBP"),
    ("￦", "KRW"),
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
/// Currency signs that several currencies share, each with the space-separated codes of those currencies.
const AMBIGUOUS_CURRENCY_SIGNS: [(&str, &str); 7] = [
    (
        "$",
        "USD USDC USDT CAD AUD NZD SGD HKD TWD BMD BSD BBD BZD BND FJD GYD JMD KYD LRD NAD SBD SRD TTD XCD MXN ARS CLP COP UYU",
    ),
    ("¥", "JPY CNY CNH"),
    ("￥", "JPY CNY CNH"),
    ("kr", "DKK SEK NOK ISK"),
    ("kr.", "DKK SEK NOK ISK"),
    ("Fr.", "CHF"),
    ("¢", ""),
];
/// Codes for hundredths of a currency, such as `GBX` for pence, with the currency's ISO code.
const SUBUNIT_CODES: [(&str, &str); 10] = [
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
/// Currency codes with their local names, in lower case and without dots. Unlike a sign, a local name may also be an
/// asset's symbol.
const LOCAL_NAMES_BY_CURRENCY: &str = "\
    AED دإ dh dhs; ALL lek lekë; AMD ֏; ARS ar$; AUD dollars; AZN ₼; BAM km; BDT ৳ tk; BGN лв; BHD دب bd; BOB bs; BYN br; CAD can$ $ca dollars; \
    CHF fr sfr franken; CNH 元 rmb; CNY 元 rmb cn¥ yuan; CRC ₡; CZK kč; DKK kr dkr; DOP rd$; DZD دج; EGP جم e£; EUR euro euros; GBP pounds; \
    GEL ₾ ლ; GHS ₵ gh₵; GTQ q; HUF ft; IDR rp; ILS nis; INR rs ₨ रु; IQD دع; ISK kr; JMD j$; JOD دا jd; JPY 円 jp¥ yen; KES ksh; KRW 원; KWD دك kd; \
    KZT ₸ тг; LAK ₭; LKR rs ₨ රු; MAD دم dh; MDL lei; MKD ден; MNT ₮; MOP mop$; MUR rs ₨; MYR rm; NOK kr nkr; NPR rs ₨ रु; OMR رع; PAB b/; PEN s/; \
    PKR rs ₨; PLN zł zl; PYG ₲ gs; QAR رق qr; RON lei; RSD рсд дин din; RUB руб р; SAR رس ﷼ sr; SEK kr skr; THB บาท; TND دت; TRY tl; TTD tt$; \
    TWD nt$ 元; TZS tsh; UAH грн; UGX ush; USD $us u$s dollars; UYU $u; VES bs; VND đ; XAF fcfa; XOF cfa; ZAR r";
/// Currencies with a shared sign, each with the locale ids that identify it in spreadsheet format codes.
const LOCALES_BY_CURRENCY: &str = "\
    USD 409 en-US 540A; CAD 1009 en-CA C0C fr-CA; AUD C09 en-AU; NZD 1409 en-NZ; SGD 1004 4809 en-SG; MXN 80A es-MX; ARS 2C0A; CLP 340A; COP 240A; \
    UYU 380A; JPY 411 ja-JP; CNY 804 zh-CN; DKK 406 da-DK; NOK 414 814 nb-NO; SEK 41D sv-SE; ISK 40F; CHF 807 100C 810; INR 439 4009; PKR 420; ZAR 1C09 436";
const WELL_KNOWN_CODES: &str =
    "USD EUR GBP JPY CHF CAD AUD NZD SEK NOK DKK PLN CZK HUF CNY CNH HKD SGD INR KRW BRL MXN ZAR ILS AED SAR";

pub(crate) const fn is_currency_sign(character: char) -> bool {
    matches!(
        character,
        '$' | '¢' | '£' | '¥' | '฿' | '৳' | '֏' | '﷼' | '￡' | '￥' | '￦' | '\u{20a0}'..='\u{20bf}'
    )
}

/// Returns the ISO code for an unambiguous currency sign, or `name` unchanged otherwise.
pub(crate) fn code_for_sign(name: &str) -> &str {
    UNAMBIGUOUS_CURRENCY_SIGNS.iter().find(|(sign, _)| *sign == name).map_or(name, |(_, code)| code)
}

pub(crate) fn is_ambiguous_currency_sign(name: &str) -> bool {
    AMBIGUOUS_CURRENCY_SIGNS.iter().any(|(sign, _)| *sign == name)
}

/// Returns the currency for a code that denotes hundredths, such as `GBP` for `GBX`.
pub(crate) fn code_for_subunit(name: &str) -> Option<&'static str> {
    SUBUNIT_CODES.iter().find(|(unit, _)| *unit == name).map(|(_, code)| *code)
}

/// Returns whether `name` is the code, unique sign or subunit code of a major currency, so that it can be recognised
/// without context.
pub(crate) fn is_well_known_currency(name: &str) -> bool {
    name.len() <= 4
        && (WELL_KNOWN_CODES.split(' ').any(|code| code == code_for_sign(name)) || code_for_subunit(name).is_some())
}

/// Returns whether the currency sign, local name or symbol `name` can refer to `asset`, as `$` can refer to `USD`.
pub(crate) fn can_refer_to_asset(name: &str, asset: &str) -> bool {
    let symbol = |name: &str| name.split('@').next().unwrap_or_default().to_ascii_uppercase();
    match AMBIGUOUS_CURRENCY_SIGNS.iter().find(|(sign, _)| *sign == name) {
        Some((_, codes)) => codes.split(' ').any(|code| code == symbol(asset)),
        None if name.contains('@') && asset.contains('@') => name.to_lowercase() == asset.to_lowercase(),
        None => {
            symbol(code_for_sign(name)) == symbol(asset) || codes_for_local_name(name).contains(&symbol(asset).as_str())
        }
    }
}

/// Returns the codes of the currencies that have this local name.
pub(crate) fn codes_for_local_name(name: &str) -> Vec<&'static str> {
    static CODES_BY_LOCAL_NAME: LazyLock<BTreeMap<&str, Vec<&str>>> = LazyLock::new(|| {
        let mut codes_by_name = BTreeMap::<_, Vec<_>>::new();
        code_name_pairs(LOCAL_NAMES_BY_CURRENCY)
            .for_each(|(code, name)| codes_by_name.entry(name).or_default().push(code));
        codes_by_name
    });
    CODES_BY_LOCAL_NAME.get(name.replace('.', "").to_lowercase().as_str()).cloned().unwrap_or_default()
}

pub(crate) fn code_for_locale(locale: &str) -> Option<&'static str> {
    code_name_pairs(LOCALES_BY_CURRENCY)
        .find(|(_, name)| name.eq_ignore_ascii_case(locale.trim_start_matches('0')))
        .map(|(code, _)| code)
}

/// Returns whether `name` is a known currency code, currency sign or local currency name.
pub(crate) fn is_currency(name: &str) -> bool {
    is_well_known_currency(name)
        || code_for_sign(name) != name
        || is_ambiguous_currency_sign(name)
        || !codes_for_local_name(name).is_empty()
        || code_name_pairs(LOCAL_NAMES_BY_CURRENCY).any(|(code, _)| code == name)
}

fn code_name_pairs(table: &'static str) -> impl Iterator<Item = (&'static str, &'static str)> {
    let rows = table.split("; ").filter_map(|row| row.split_once(' '));
    rows.flat_map(|(code, names)| names.split(' ').map(move |name| (code, name)))
}

/// Whether an asset's symbol is the ISO 4217 code of a well-known currency.
#[must_use]
pub fn is_currency_code(symbol: &str) -> bool {
    WELL_KNOWN_CODES.split(' ').any(|code| code == symbol)
}
