//! The questions that a file of trades raises, at a terminal and in an error.

use std::io::{self, Write};

use anyhow::bail;
use desk_engine::FileQuestion;
use seams::shell;

/// With the option that gives each answer, as a shell takes it.
pub(super) fn question_text(question: &FileQuestion) -> String {
    let option = question.option.replace('_', "-");
    let readings = (1..).zip(&question.readings).map(|(number, it)| {
        let answer = shell::word(&it.answer);
        format!("\n  {number}) {}  (--{option} {})", printable(&it.meaning), printable(&answer))
    });
    format!("{}:{}", printable(&question.subject()), readings.collect::<String>())
}

/// There is no default, because that would be a guess.
pub(super) fn ask(question: &FileQuestion) -> anyhow::Result<String> {
    writeln!(io::stderr(), "{}", question_text(question))?;
    loop {
        write!(io::stderr(), "Which option applies to the whole file? Type its number, or q if none does: ")?;
        let mut typed = String::new();
        if io::stdin().read_line(&mut typed)? == 0 || typed.trim() == "q" {
            bail!("nothing was settled: the question was not answered");
        }
        let typed = typed.trim();
        let mut readings = (1_usize..).zip(&question.readings);
        if let Some((_, it)) = readings.find(|(number, it)| typed == number.to_string() || typed == it.answer) {
            return Ok(it.answer.clone());
        }
    }
}

/// A file's own characters must not steer the terminal.
pub(super) fn printable(text: &str) -> String {
    client::visible_text(&text.replace(char::is_control, " ")).into_owned()
}
