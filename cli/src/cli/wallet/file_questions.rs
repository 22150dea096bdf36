//! Presents the questions that an ambiguous trade file raises, either as terminal prompts or in an error message.

use std::io::{self, Write};

use anyhow::bail;
use desk_engine::FileQuestion;
use seams::shell;

/// Formats a question and its choices, each with the shell-quoted option that selects it.
pub(super) fn question_text(question: &FileQuestion) -> String {
    let option = question.option.replace('_', "-");
    let readings = (1..).zip(&question.readings).map(|(number, it)| {
        let answer = shell::word(&it.answer);
        format!("\n  {number}) {}  (--{option} {})", printable(&it.meaning), printable(&answer))
    });
    format!("{}:{}", printable(&question.subject()), readings.collect::<String>())
}

/// Prompts the user to choose an interpretation of the file. There is no default, because any default would be a guess.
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

/// Removes control characters from a file's text, so that the text cannot control the terminal.
pub(super) fn printable(text: &str) -> String {
    client::visible_text(&text.replace(char::is_control, " ")).into_owned()
}
