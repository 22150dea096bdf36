//! Asks the user how to interpret an ambiguous trade file, either in terminal prompts or in an error message.

use std::io::{self, Write};

use anyhow::bail;
use desk_engine::AmbiguityQuestion;
use seams::shell;

/// Formats a question and its choices, each with the shell-quoted option that selects it.
pub(super) fn question_text(question: &AmbiguityQuestion) -> String {
    let option = question.resolving_option_name.replace('_', "-");
    let readings = (1..).zip(&question.interpretations).map(|(number, it)| {
        let choice = shell::quote(&it.option_value);
        format!(
            "\n  {number}) {}  (--{option} {})",
            sanitise_for_terminal(&it.meaning),
            sanitise_for_terminal(&choice)
        )
    });
    format!("{}:{}", sanitise_for_terminal(&question.summary()), readings.collect::<String>())
}

/// Prompts the user to choose an interpretation of the file. There is no default, because any default would be a guess.
pub(super) fn prompt_for_choice(question: &AmbiguityQuestion) -> anyhow::Result<String> {
    writeln!(io::stderr(), "{}", question_text(question))?;
    loop {
        write!(io::stderr(), "Which option applies to the whole file? Type its number, or q if none does: ")?;
        let mut input = String::new();
        if io::stdin().read_line(&mut input)? == 0 || input.trim() == "q" {
            bail!("nothing was settled: the question was not answered");
        }
        let input = input.trim();
        let mut readings = (1_usize..).zip(&question.interpretations);
        if let Some((_, it)) = readings.find(|(number, it)| input == number.to_string() || input == it.option_value) {
            return Ok(it.option_value.clone());
        }
    }
}

/// Removes control characters from a file's text, so that the text cannot control the terminal.
pub(super) fn sanitise_for_terminal(text: &str) -> String {
    client::visible_text(&text.replace(char::is_control, " ")).into_owned()
}
