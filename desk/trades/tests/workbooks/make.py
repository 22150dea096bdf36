"""Writes the workbooks of this folder. Needs `pip install openpyxl xlwt odfpy`."""

import csv
import datetime
import re
from pathlib import Path

import openpyxl
import xlwt
from odf.opendocument import OpenDocumentSpreadsheet
from odf.table import Table, TableCell, TableRow
from odf.text import P
from openpyxl.utils.datetime import CALENDAR_MAC_1904

HERE = Path(__file__).parent
HIDDEN = ("hidden", 2)


def typed(text):
    """The value, its format and what the sheet shows."""
    if re.fullmatch(r"\d{4}-\d\d-\d\d", text):
        return datetime.date.fromisoformat(text), "dd/mm/yy", text
    if re.fullmatch(r"\d+(\.\d+)?", text):
        return float(text), re.sub(r"\d", "0", re.sub(r"^\d+", "0", text)), text
    return text, "General", text


def sheets():
    for name in ["trades", "blotter", "payments", "instructions"]:
        yield name, list(csv.reader((HERE / f"../../samples/{name}.csv").read_text("utf-8").splitlines()))
    header = ["ref", "to", "amount", "currency"]
    yield (
        "numbers",
        [
            header,
            [(12, "0000", "0012"), (161, "0000", "0161"), (0.1 + 0.2, "General", "0,3"), "USD"],
            [(7, '"T-"000', "T-007"), "bob", (1.234, "General", "1,234"), "USD"],
            [(123456789012, "0", "123456789012"), "bob", (1000.1 - 1000, "0.00", "0,10"), "USD"],
            [(1234567890123456789.0, "0", "1234567890123460000"), "bob", "1", "USD"],
            ["N-5", "bob", (5, "#,##0.00\\ [$€-407]", "5,00 €"), "USD"],
            ["N-6", "bob", (-5, "0", "-5"), "USD"],
            ["N-7", "bob", "=1+1", "USD"],
            ["N-8" + "ł" * 3, "bob", "1", "USD", ""],
        ],
    )
    price = (1.0305, "0.00%", "103,05%")
    yield (
        "percent",
        [["ref", "side", "cpty", "nominal", "isin", "price", "ccy"], ["T", "buy", "bob", "5000", "X", price, "USD"]],
    )
    yield "rounded", [header, ["R-1", "bob", (10.25, "0", "10"), "USD"]]
    yield "hidden", [header, ["H-1", "bob", "1", "USD"], ["H-2", "bob", "2", "USD"]]
    yield "dated", [header, ["2027-01-02", "bob", "1", "USD"]]
    # more text than one record of xls holds
    yield (
        "long",
        [[*header, "note"]] + [[f"L-{it}", "bob", "1", "USD", "äł"[it % 2] * 900 + str(it)] for it in range(12)],
    )


def cells(rows):
    for row, values in enumerate(rows):
        for column, value in enumerate(values):
            yield row, column, *(typed(value) if isinstance(value, str) else value)


def xlsx(name, from_1904):
    book = openpyxl.Workbook()
    if from_1904:
        book.epoch = CALENDAR_MAC_1904
    for title, rows in sheets():
        sheet = book.create_sheet(title)
        for row, column, value, code, _ in cells(rows):
            sheet.cell(row + 1, column + 1, value).number_format = code
            sheet.row_dimensions[row + 1].hidden = (title, row) == HIDDEN
    book.save(HERE / name)


def xls(name, from_1904):
    book = xlwt.Workbook()
    book.dates_1904 = from_1904
    for title, rows in sheets():
        sheet = book.add_sheet(title)
        for row, column, value, code, shown in cells(rows):
            written = xlwt.Formula(shown[1:]) if shown.startswith("=") else value
            sheet.write(row, column, written, xlwt.easyxf(num_format_str=code))
            sheet.row(row).hidden = (title, row) == HIDDEN
    book.save(HERE / name)


def ods_cell(value, code, shown):
    if shown.startswith("="):
        return TableCell(formula=f"of:{shown}")
    if isinstance(value, str):
        cell = TableCell(valuetype="string")
    elif isinstance(value, datetime.date):
        cell = TableCell(valuetype="date", datevalue=value.isoformat())
    elif "€" in code:
        cell = TableCell(valuetype="currency", currency="EUR", value=value)
    else:
        cell = TableCell(valuetype="percentage" if "%" in code else "float", value=value)
    cell.addElement(P(text=shown))
    return cell


def ods(name):
    book = OpenDocumentSpreadsheet()
    for title, rows in sheets():
        table = Table(name=title)
        lines = [TableRow(visibility="filter" if (title, row) == HIDDEN else "visible") for row in range(len(rows))]
        for row, _, *cell in cells(rows):
            lines[row].addElement(ods_cell(*cell))
        # as LibreOffice fills a sheet to its end
        for line in [*lines, TableRow(numberrowsrepeated=1048576 - len(rows))]:
            line.addElement(TableCell(numbercolumnsrepeated=16000))
            table.addElement(line)
        book.spreadsheet.addElement(table)
    book.save(HERE / name)


def merged_xls(name):
    """Two payments that share one status."""
    book = xlwt.Workbook()
    sheet = book.add_sheet("S")
    for row, values in enumerate([["ref", "to", "amount", "status"], ["A", "bob", "1 EUR"], ["B", "bob", "1 EUR"]]):
        for column, value in enumerate(values):
            sheet.write(row, column, value)
    sheet.write_merge(1, 2, 3, 3, "Cancelled")
    book.save(HERE / name)


for year in [1900, 1904]:
    xlsx(f"from-{year}.xlsx", year == 1904)
    xls(f"from-{year}.xls", year == 1904)
ods("sheets.ods")
merged_xls("merged.xls")
