"""Changes a small SDK of two crates. The checker must report every break and every unreviewed addition."""

import contextlib
import io
import subprocess
import tempfile
import unittest
from pathlib import Path

from compare import broken, main
from promises import Api

RUSTDOC = Path(__file__).with_name("rustdoc")
FACADE = "pub use inner::*;"
INNER = """
#[derive(Clone)]
pub struct Body { pub inputs: Vec<u8> }
#[non_exhaustive]
pub struct Options { pub tries: u8 }
pub struct Client { secret: u8 }
pub enum Outcome { Committed(u64), Rejected { number: u16 } }
#[non_exhaustive]
pub enum Kind { One }
pub trait Signer: Send { fn sign(&self) -> u8; fn name(&self) {} }
impl Client {
    pub const fn new() -> Self { loop {} }
    pub fn submit<T: Clone>(&self, body: &Body, tag: T) -> hidden::Receipt { loop {} }
}
mod hidden { pub struct Receipt { pub batch: u64 } }
pub mod limits { pub const INPUTS_MAX: usize = 1; }
pub use hidden::Receipt;
"""
# the text before, the text after, and words of the promise that is broken
BREAKS = [
    ("pub inputs: Vec<u8>", "pub inputs: Vec<u8>, pub notes: u8", "Body can be written whole"),
    ("pub inputs: Vec<u8>", "pub inputs: Vec<u8>, notes: u8", "Body can be written whole"),
    ("pub inputs: Vec<u8>", "pub inputs: Vec<u16>", "Body.inputs"),
    ("pub struct Body", "#[non_exhaustive] pub struct Body", "Body can be written whole"),
    ("#[derive(Clone)]", "", "implements Clone"),
    ("Committed(u64),", "Committed(u64), Unknown,", "exactly the variants"),
    ("number: u16", "number: u16, why: u8", "Rejected can be written whole"),
    ("{ One }", "{ Two }", "Kind::One"),
    ("secret: u8", "secret: std::rc::Rc<u8>", "Client implements Send"),
    ("fn name(&self) {}", "fn name(&self);", "Signer requires"),
    ("Signer: Send", "Signer: Send + Sync", "Signer requires"),
    ("fn name(&self) {}", "fn name(&self) {} fn any<T>(&self) {}", "with dyn"),
    ("pub const fn new", "pub fn new", "in constants"),
    ("pub fn submit", "pub async fn submit", "submit"),
    ("pub fn submit", "fn submit", "submit"),
    ("pub fn submit", "#[doc(hidden)] pub fn submit", "submit"),
    ("T: Clone", "T: Clone + Send", "submit"),
    ("(&self, body", "(&mut self, body", "submit"),
    ("pub batch: u64", "pub batch: u32", "Receipt.batch"),
    ("pub mod limits", "pub mod bounds", "limits::INPUTS_MAX"),
]
COMPATIBLE = [
    ("pub tries: u8", "pub tries: u8, pub pause: u8"),
    ("secret: u8", "secret: u16, more: u8"),
    ("{ One }", "{ One, Two }"),
    ("fn name(&self) {}", "fn name(&self) {} fn more(&self) {}"),
    ("body: &Body", "renamed: &Body"),
    ("hidden", "moved"),
    ("pub enum Kind { One }", "pub enum Sort { One } pub use Sort as Kind;"),
    ("pub fn submit", "pub fn more() {} pub const fn submit"),
]
# the text before, the text after, and the start of the reported addition
ADDITIONS = [
    ("pub fn submit", "pub fn more(&self) {} pub fn submit", "inner.Client::more"),
    ("pub tries: u8", "pub tries: u8, pub pause: u8", "inner.Options.pause"),
    ("{ One }", "{ One, Two }", "inner.Kind::Two"),
    ("fn name(&self) {}", "fn name(&self) {} fn extra(&self) {}", "inner.Signer::extra"),
    ("#[derive(Clone)]", "#[derive(Clone, Default)]", "inner.Body implements Default"),
    ("pub mod limits {", "pub mod limits { pub fn check() {} pub struct Budget;", "sdk::limits::check"),
]
SETTLE = """
pub mod settle {
    #[derive(Clone)]
    pub struct Client;
    impl Client {
        /// ```
        /// let paid = true;
        /// ```
        pub fn pay() {}
        /// ```text
        /// a diagram
        /// ```
        /// ```no_run
        /// let issued = true;
        /// ```
        pub fn issue() {}
        pub const fn new() -> Self { Self }
        fn private() {}
    }
    pub fn verify() {}
}
"""


class Comparison(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.folder = Path(cls.enterClassContext(tempfile.TemporaryDirectory()))
        cls.document(INNER)
        cls.released = sorted(Api(cls.folder, "sdk", {}).promises())
        (cls.folder / "released").mkdir()
        (cls.folder / "released/first.txt").write_text("\n".join(cls.released))

    def setUp(self):
        (self.folder / "unreleased.txt").write_text("")

    @classmethod
    def document(cls, inner):
        def run(program, name, source, *more):
            command = [program, "-", "--edition=2024", "--crate-type=lib", f"--crate-name={name}", *more]
            subprocess.run([*command, f"--out-dir={cls.folder}"], input=source, text=True, check=True)

        run("rustc", "inner", inner, "--emit=metadata", "--cap-lints=allow")
        run(RUSTDOC, "inner", inner)
        run(RUSTDOC, "sdk", FACADE, f"--extern=inner={cls.folder}/libinner.rmeta")

    def broken_by(self, before, after):
        self.assertIn(before, INNER)
        self.document(INNER.replace(before, after))
        return broken(self.folder, "sdk", self.released)

    def findings(self, *options):
        with contextlib.redirect_stderr(io.StringIO()) as errors, contextlib.redirect_stdout(io.StringIO()):
            exit_code = main([str(self.folder), "sdk", str(self.folder), *options])
        self.assertEqual(exit_code, 1 if errors.getvalue() else 0)
        return errors.getvalue()

    def test_every_break_is_named(self):
        for before, after, words in BREAKS:
            with self.subTest(after):
                self.assertIn(words, "\n".join(self.broken_by(before, after)))

    def test_compatible_changes_pass(self):
        for before, after in COMPATIBLE:
            with self.subTest(after):
                self.assertEqual(self.broken_by(before, after), [])

    def test_additions_fail_until_they_are_listed(self):
        extended = INNER
        for before, after, _ in ADDITIONS:
            extended = extended.replace(before, after)
        self.document(extended)
        findings = self.findings()
        for _, _, line in ADDITIONS:
            self.assertIn(f"not reviewed: {line}", findings)
        self.assertEqual(self.findings("--update"), "")
        self.assertEqual(self.findings(), "")
        self.document(INNER)
        self.assertIn("listed but absent: sdk::limits::Budget", self.findings())

    def test_a_new_type_with_the_same_name_does_not_hide_a_break(self):
        self.document(INNER.replace("pub const fn new", "const fn new") + SETTLE)
        self.assertIn("not reviewed: settle::Client::new", self.findings())
        self.assertIn("no longer true: inner.Client::new", self.findings("--update"))

    def test_exposed_types_must_be_importable(self):
        types = "mod private { pub struct Effect; } #[doc(hidden)] pub struct Retry;"
        self.document(INNER + types + "impl Client { pub fn effect(_: Retry) -> Option<private::Effect> { None } }")
        for name in ["inner.Effect", "Retry"]:
            self.assertIn(f"not importable: {name}", self.findings("--update"))

    def test_extensible_types_can_gain_fields_but_not_lose_them(self):
        self.document(INNER + "pub mod extensible { pub struct Request { pub old: u8 } }")
        released = sorted(Api(self.folder, "sdk", {}).promises())
        self.document(INNER + "pub mod extensible { pub struct Request { pub new: u8 } }")
        self.assertEqual(broken(self.folder, "sdk", released), ["inner.Request.old: u8"])

    def test_every_function_of_settle_needs_an_example_that_runs(self):
        self.document(INNER + SETTLE)
        reported = [line for line in self.findings("--update").splitlines() if line.startswith("no example")]
        names = ["Client::issue", "Client::new", "verify"]
        self.assertEqual(reported, [f"no example: sdk::settle::{name}" for name in names])
