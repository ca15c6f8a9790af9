//! Renders a [`Page`] as HTML.

use super::{Block, Cell, Page, Tone, charts};

impl Page {
    /// Returns a self-contained HTML document.
    pub fn to_html(&self) -> String {
        let details = self.details.iter().filter(|section| !section.blocks.is_empty());
        let details = concat(details, |section| {
            let title = escape(&section.title);
            let blocks = concat(&section.blocks, block);
            let open = if section.is_expanded { " open" } else { "" };
            format!("<details{open}><summary>{title}</summary>\n{blocks}</details>\n")
        });
        let charts = if self.charts.is_empty() {
            String::new()
        } else {
            let code = "drawRuns(document.getElementById('runs'), DATA);";
            format!("<div id='runs'></div>{}", charts::script(&self.charts.clone().into(), code))
        };
        format!(
            "<!doctype html>\n<html lang='en'>\n<meta charset='utf-8'>\n\
             <meta name='viewport' content='width=device-width,initial-scale=1'>\n\
             <title>{title}: Tidegate simulation</title>\n<style>\n{style}</style>\n\
             <main><header>Tidegate simulation: {title}</header>\n\
             <h1 class='{tone}'>{headline}</h1>\n{summary}{charts}{details}<pre>{command}</pre></main>\n</html>\n",
            title = escape(&self.title),
            style = charts::STYLE,
            tone = class(self.tone),
            headline = escape(&self.headline),
            summary = concat(&self.summary, block),
            command = escape(&self.command),
        )
    }
}

fn block(block: &Block) -> String {
    match block {
        Block::Text(tone, text) => format!("<p class='{}'>{}</p>\n", class(*tone), prose(text)),
        Block::Command(command) => format!("<pre>{}</pre>\n", escape(command)),
        Block::Preformatted(text) => format!("<pre class='aligned'>{}</pre>\n", escape(text)),
        Block::Table(head, rows) => format!(
            "<div class='table'><table><tr>{}</tr>\n{}</table></div>\n",
            concat(head, |title| format!("<th>{title}</th>")),
            concat(rows, |row| format!("<tr>{}</tr>\n", concat(row, cell))),
        ),
    }
}

fn cell(Cell { text, note, tone }: &Cell) -> String {
    let note =
        if note.is_empty() { String::new() } else { format!(" <small>{}</small>", escape(note)) };
    format!("<td class='{}'>{}{note}</td>", class(*tone), escape(text))
}

/// Escapes text in which backticks mark code.
fn prose(text: &str) -> String {
    concat(text.split('`').map(escape).enumerate(), |(index, piece)| {
        if index % 2 == 1 { format!("<code>{piece}</code>") } else { piece }
    })
}

fn class(tone: Tone) -> String {
    format!("{tone:?}").to_lowercase()
}

/// Escapes element content. Names can come from access logs, so they are untrusted.
fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;")
}

fn concat<T>(items: impl IntoIterator<Item = T>, render: impl FnMut(T) -> String) -> String {
    items.into_iter().map(render).collect()
}
