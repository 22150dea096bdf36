//! Renders benchmark reports as self-contained HTML files, with embedded styles and charts.

mod chart;
mod load;

use std::fmt::Write as _;

pub use chart::{Chart, ChartLine};
pub use load::render_load_report;

const STYLESHEET: &str = "\
body { font: 15px/1.5 system-ui, sans-serif; color: #1f2328; background: #fff; max-width: 1120px; margin: 2rem auto; padding: 0 1.5rem; }
h1 { font-size: 1.5rem; margin: 0; } h2 { font-size: 1.05rem; margin: 0 0 .25rem; }
p.about { color: #59636e; margin: .25rem 0 1.25rem; }
.charts { display: grid; grid-template-columns: repeat(auto-fit, minmax(460px, 1fr)); gap: 1.75rem 1.5rem; margin-top: 1.75rem; }
table { border-collapse: collapse; font-variant-numeric: tabular-nums; }
th, td { text-align: left; padding: .28rem 1.4rem .28rem 0; border-bottom: 1px solid #e6e8eb; vertical-align: top; }
th { font-weight: 600; } .rows td, .rows th { text-align: right; } .rows :is(td, th):first-child { text-align: left; } .rows td { white-space: nowrap; } .rows.named :is(td, th):nth-child(2) { text-align: left; white-space: normal; min-width: 15rem; } .wide { overflow-x: auto; margin: 1rem 0; }
.legend { display: flex; flex-wrap: wrap; gap: .1rem 1.1rem; color: #424a53; font-size: .85rem; }
.legend i { display: inline-block; width: 1.1rem; height: 0; border-top: 3px solid; margin-right: .4rem; vertical-align: .25em; }
svg { width: 100%; height: auto; display: block; }
.good { color: #1a7f37; font-weight: 600; } .bad { color: #c1121f; font-weight: 600; }
";

/// A builder for an HTML report page.
#[derive(Debug)]
pub struct HtmlPage {
    body: String,
}

impl HtmlPage {
    /// Creates an HTML page that starts with a title and a subtitle.
    #[must_use]
    pub fn new(title: &str, subtitle: &str) -> Self {
        let mut page =
            Self { body: format!("<h1>{}</h1>\n<p class=\"about\">{}</p>\n", escape(title), escape(subtitle)) };
        if crate::IS_DEBUG_BUILD {
            page.append_html(format_args!("<p class=\"about\">{}</p>\n", escape(crate::DEBUG_BUILD_WARNING)));
        }
        page
    }

    /// Adds the overall result, in green if `passed` and otherwise in red.
    pub fn add_verdict(&mut self, passed: bool, text: &str) {
        let class = if passed { "good" } else { "bad" };
        self.append_html(format_args!("<p class=\"{class}\">{}</p>\n", escape(text)));
    }

    /// Adds a table with a name and its value in each row.
    pub fn add_summary_table(&mut self, facts: &[(&str, String)]) {
        self.body.push_str("<table>\n");
        for (name, value) in facts {
            self.append_html(format_args!("<tr><th>{}</th><td>{}</td></tr>\n", escape(name), escape(value)));
        }
        self.body.push_str("</table>\n");
    }

    /// Adds a table of numbers with a heading.
    pub fn add_numeric_table(&mut self, heading: &str, column_names: &[&str], rows: &[Vec<String>]) {
        self.add_table("rows", heading, column_names, rows);
    }

    /// Adds a table of numbers whose second column contains left-aligned text.
    pub fn add_labelled_table(&mut self, heading: &str, column_names: &[&str], rows: &[Vec<String>]) {
        self.add_table("rows named", heading, column_names, rows);
    }

    fn add_table(&mut self, class: &str, heading: &str, column_names: &[&str], rows: &[Vec<String>]) {
        self.append_html(format_args!("<div class=\"wide\"><h2>{}</h2><table class=\"{class}\">\n", escape(heading)));
        self.add_row("th", column_names);
        for row in rows {
            self.add_row("td", row);
        }
        self.body.push_str("</table></div>\n");
    }

    fn add_row(&mut self, cell: &str, values: &[impl AsRef<str>]) {
        let cells: String = values.iter().map(|value| format!("<{cell}>{}</{cell}>", escape(value.as_ref()))).collect();
        self.append_html(format_args!("<tr>{cells}</tr>\n"));
    }

    /// Adds charts side by side, omitting any chart that has no data.
    pub fn add_charts(&mut self, charts: &[Chart]) {
        self.body.push_str("<div class=\"charts\">\n");
        for chart in charts.iter().filter(|chart| !chart.is_empty()) {
            self.append_html(format_args!("<section><h2>{}</h2><div class=\"legend\">", escape(&chart.title)));
            for (line, color) in chart.colored_lines() {
                let color = chart::css_color(color);
                self.append_html(format_args!(
                    "<span><i style=\"border-color:{color}\"></i>{}</span>",
                    escape(&line.name)
                ));
            }
            self.append_html(format_args!("</div>\n{}</section>\n", chart.to_svg()));
        }
        self.body.push_str("</div>\n");
    }

    fn append_html(&mut self, text: std::fmt::Arguments<'_>) {
        self.body.write_fmt(text).expect("writing to memory cannot fail");
    }

    /// Returns the complete HTML document. `title` is the title of the browser window.
    #[must_use]
    pub fn finish(self, title: &str) -> String {
        format!(
            "<!doctype html>\n<html lang=\"en\"><head><meta charset=\"utf-8\"><title>{}</title>\n\
             <meta name=\"viewport\" content=\"width=device-width, initial-scale=1\">\n<style>\n{STYLESHEET}</style></head>\n\
             <body>\n{}</body></html>\n",
            escape(title),
            self.body
        )
    }
}

fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_html_page_escapes_text_and_loads_no_external_resources() {
        let mut page = HtmlPage::new("a <b>", "c & d");
        page.add_summary_table(&[("name", "<script>".to_owned())]);
        let line = chart::ChartLine::new("e > f", vec![(0.0, 1.0), (1.0, 20.0)]);
        page.add_charts(&[Chart::new("nothing", "time, s", "rate, 1/s"), Chart::new("one", "x", "y").with_line(line)]);
        let text = page.finish("t");
        assert!(text.contains("a &lt;b&gt;") && text.contains("&lt;script&gt;") && text.contains("e &gt; f"));
        assert!(!text.contains("<script") && !text.contains("src=") && !text.contains("href="));
        assert_eq!(text.matches("<svg").count(), 1, "a chart without a line is left out");
    }
}
