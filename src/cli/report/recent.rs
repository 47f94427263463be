//! Prints the start of the report: its [`Summary`] of the recent answers.

use crate::report::{Summary, SummaryRow};

pub(super) fn render(summary: &Summary) -> String {
    let mut text = summary.headline.clone();
    if !summary.others.is_empty() {
        text += " The others:";
    }
    text.push('\n');
    text += &rows_text(&summary.others);

    if !summary.unprotected.is_empty() {
        text += "Not protected, although they had a key:\n";
        text += &rows_text(&summary.unprotected);
    }

    for prediction in &summary.predictions {
        let route = prediction.route.escape_debug();
        text += &format!("Enforcing {route} {}\n", prediction.text);
    }
    text
}

fn rows_text(rows: &[SummaryRow]) -> String {
    let (mut route_width, mut text_width) = (0, 0);
    for row in rows {
        route_width = route_width.max(row.route.escape_debug().count());
        text_width = text_width.max(row.text.chars().count());
    }

    let mut text = String::new();
    for row in rows {
        let route = row.route.escape_debug().to_string();
        text += &format!(
            "{:>6}  {route:route_width$}  {:text_width$}  last {} ago\n",
            row.count, row.text, row.age
        );
    }
    text
}
