"""Has LibreOffice save one sheet of formatted numbers as xlsx, xls and ods.

usage: /usr/bin/python3 formats.py DIRECTORY [--all]

It needs Debian's libreoffice-calc-nogui and python3-uno. Without --all, it writes the small set that is checked in.
formats.tsv has a line for each row: its format, the text that LibreOffice displays, and the expected result.
"""

import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any, NamedTuple

import uno
from com.sun.star.beans import PropertyValue
from com.sun.star.connection import NoConnectException
from com.sun.star.lang import Locale
from com.sun.star.util.NumberFormat import CURRENCY, NUMBER

FILTERS = {"xlsx": "Calc MS Excel 2007 XML", "xls": "MS Excel 97", "ods": "calc8"}
FEW_LOCALES = "de-CH de-DE en-IN ja-JP"
MORE_LOCALES = """ar-AE ar-EG ar-KW ar-MA ar-QA ar-SA bg-BG bn-BD cs-CZ da-DK de-AT el-GR en-AU en-CA en-GB en-GH en-IE
en-KE en-NG en-NZ en-PH en-US en-ZA es-AR es-CL es-CO es-CR es-DO es-ES es-GT es-MX es-PE es-PY es-UY et-EE fi-FI fr-BE
fr-CA fr-CH fr-FR he-IL hi-IN hu-HU id-ID is-IS it-CH it-IT ka-GE kk-KZ ko-KR lt-LT ms-MY nb-NO nl-BE nl-NL pl-PL pt-BR
pt-PT ro-RO ru-RU sk-SK sl-SI sr-RS sv-SE th-TH tr-TR uk-UA ur-PK vi-VN zh-CN zh-HK zh-SG zh-TW"""
HEADER = ("reference", "buyer", "seller", "quantity", "security", "amount", "currency")
UNKNOWN = "is not understood"


class Case(NamedTuple):
    code: str
    value: float | str
    expected: str
    currency: str = "USD"
    column: str = "amount"
    locale: str = "en-US"


# The expected results are those with number_cells=shown.
CUSTOM = [
    Case("General", 1250.5, "alice 1250.5 USD"),
    Case(r"#\'##0.00", 1250.5, "alice 1250.50 CHF", "CHF"),
    Case(r"#\'###\'##0.00", 250.5, "alice 250.50 CHF", "CHF"),
    Case(r"#\ ##0.00", 1250.5, "alice 1250.50 USD"),
    Case('#,##0".--"', 300, "alice 300.00 CHF", "CHF"),
    Case('"Fr. "#,##0".–"', 300, "alice 300.00 CHF", "CHF"),
    Case('#,##0",- €"', 300, "alice 300.00 EUR", "EUR"),
    Case('"Rs. "#,##0"/-"', 300, "alice 300.00 INR", "INR"),
    Case(r"[$SFr.-807]\ #,##0.00", 40.25, "alice 40.25 CHF", "CHF"),
    Case('#,##0"円"', 1250, "alice 1250 JPY", "JPY"),
    Case('"$"#,##0.00" USD"', 250, "alice 250.00 USD"),
    Case('_("$"* #,##0.00_);_("$"* (#,##0.00);_("$"* "-"??_);_(@_)', 250, "alice 250.00 USD"),
    Case(r"[>=10000000]##\,##\,##\,##0;[>=100000]##\,##\,##0;##,##0", 1234567, "alice 1234567 INR", "INR"),
    Case('0".00"', 25, "alice 25.00 USD"),
    Case("+0.00;-0.00", 250, "alice 250.00 USD"),
    Case("0.00E+00", 1250, "alice 1250 USD"),
    Case("# ?/?", 2.5, "alice 2.5 USD"),
    Case("#,##0", 10.25, "alice 10 USD"),
    Case("#,##0,", 1250000, "alice 1250 USD"),
    Case('General" USD"', 2.5, "alice 2.5 USD"),
    Case('"EUR"0.00', 250, "is given both in EUR and in USD"),
    Case('0.00" Euro"', 250, "is given both in EUR and in USD"),
    Case(r"#,##0.00\ [$Ft-40E]", 250, "is given both in HUF and in USD"),
    Case('[>=1000]0.00" EUR";0.00" USD"', 250, "alice 250.00 USD"),
    Case('[>=1000]0.00" USD";0.00" EUR"', 250, "is given both in EUR and in USD"),
    Case('0.00E+00" EUR"', 250, "is given both in EUR and in USD"),
    Case('0.00"p"', 250, "means hundredths", "GBP"),
    Case('0"¢"', 250, "means hundredths"),
    Case('0"k"', 250, UNKNOWN),
    Case('0.0,,"M"', 2500000, UNKNOWN),
    Case('[>=1000]0.0,"K";0', 250, "alice 250 USD"),
    Case('0" Mio. €"', 2, UNKNOWN, "EUR"),
    Case('"$"0"m"', 2, UNKNOWN),
    Case('0"万円"', 2, UNKNOWN, "JPY"),
    Case('0"000"', 2, UNKNOWN),
    Case('0"."00', 250, UNKNOWN),
    Case('0"."000', 2500, UNKNOWN),
    Case('"cancelled"', 250, UNKNOWN),
    Case(";;;", 250, UNKNOWN),
    Case('0" shares"', 250, UNKNOWN),
    Case('"-"0.00', 250, UNKNOWN),
    Case("0.00;0.00", -250, "is negative"),
    Case('0.00" CR"', 250, "has a debit or credit marker"),
    Case('0" shares"', 7, "bob 7 BOND", column="quantity"),
    Case('#,##0" Stk."', 7, "bob 7 BOND", column="quantity"),
    Case('0" BOND"', 7, "bob 7 BOND", column="quantity"),
    Case('0" lots"', 7, UNKNOWN, column="quantity"),
    Case("000000", 123, "000123: bob", column="reference"),
    Case('"T-"000"-"00', 1234, "T-012-34: bob", column="reference"),
    Case("General", '="#"&1001', "#1001: bob", column="reference"),
    Case('@" EUR"', "250", "is given both in EUR and in USD"),
    Case("[$$-1009]0.00", 250, "alice 250.00 CAD", ""),
    Case("[$$-409]0.00", 250, "alice 250.00 CAD", "CAD"),
    Case("[$R-1C09] 0.00", 250, "alice 250.00 ZAR", ""),
    Case("General", "=1/0", "is a spreadsheet error"),
]


def locale_of(name: str) -> Any:
    return Locale(*name.split("-"), "")


def standard_cases(context: Any, formats: Any, name: str) -> list[Case]:
    """All number and currency formats that LibreOffice offers for a locale."""
    data = context.ServiceManager.createInstance("com.sun.star.i18n.LocaleData")
    currency = next(it for it in data.getAllCurrencies(locale_of(name)) if it.Default)
    cases = []
    for kind in (NUMBER, CURRENCY):
        for key in formats.queryKeys(kind, locale_of(name), True):
            code = formats.getByKey(key).FormatString
            if name == "es-CO" and code.count(".--"):
                continue  # a typing error in LibreOffice's locale data, which divides by 1,000
            # the others are of former currencies, or spell the number out
            if (kind == NUMBER or f"[${currency.Symbol}" in code) and "Num" not in code:
                cases.append(Case(code, 1234567, "alice 1234567", currency.BankSymbol, locale=name))
    return cases


def fill(document: Any, cases: list[Case]) -> list[str]:
    sheet, formats, lines = document.Sheets.getByIndex(0), document.NumberFormats, []
    rows = [(f"R-{row}", "alice", "bob", 5, "BOND", 10, case.currency) for row, case in enumerate(cases, 2)]
    sheet.getCellRangeByPosition(0, 0, len(HEADER) - 1, len(rows)).setDataArray([HEADER, *rows])
    for row, case in enumerate(cases, 1):
        cell = sheet.getCellByPosition(HEADER.index(case.column), row)
        cell.Formula = f"'{case.value}" if case.code.startswith("@") else str(case.value)
        key = formats.queryKey(case.code, locale_of(case.locale), False)
        cell.NumberFormat = key if key >= 0 else formats.addNew(case.code, locale_of(case.locale))
        lines.append(f"{case.locale} {case.code}\t{cell.String}\t{case.expected}\n")
    return lines


def connect(address: str, office: subprocess.Popen[bytes]) -> Any:
    resolver = uno.getComponentContext().ServiceManager.createInstance("com.sun.star.bridge.UnoUrlResolver")
    deadline = time.monotonic() + 120
    while office.poll() is None and time.monotonic() < deadline:
        try:
            return resolver.resolve(f"uno:{address}StarOffice.ComponentContext")
        except NoConnectException:
            time.sleep(0.2)
    sys.exit("LibreOffice did not start: check that `soffice --headless` runs")


def main() -> None:
    if len(sys.argv) < 2:
        sys.exit(__doc__)
    directory = Path(sys.argv[1]).resolve()
    locales = FEW_LOCALES.split() + (MORE_LOCALES.split() if "--all" in sys.argv else [])
    with tempfile.TemporaryDirectory() as profile:
        address = f"pipe,name={Path(profile).name};urp;"
        command = ["soffice", "--headless", f"-env:UserInstallation=file://{profile}", f"--accept={address}"]
        with subprocess.Popen(command) as office:
            context = connect(address, office)
            desktop = context.ServiceManager.createInstance("com.sun.star.frame.Desktop")
            try:
                hidden = [PropertyValue(Name="Hidden", Value=True)]
                document = desktop.loadComponentFromURL("private:factory/scalc", "_blank", 0, hidden)
                standard = [case for name in locales for case in standard_cases(context, document.NumberFormats, name)]
                (directory / "formats.tsv").write_text("".join(fill(document, CUSTOM + standard)))
                for extension, name in FILTERS.items():
                    path = directory / f"formats.{extension}"
                    document.storeToURL(path.as_uri(), [PropertyValue(Name="FilterName", Value=name)])
            finally:
                desktop.terminate()


if __name__ == "__main__":
    main()
