//! The picture of a terminal as SVG. It has a dark background of its own, so that it can be read on every page.

use vt100::{Cell, Color, Screen};

/// Width and height of a character, and the margin of the picture, in pixels.
const WIDTH: u16 = 9;
const HEIGHT: u16 = 18;
const MARGIN: u16 = 12;

const TEXT: &str = "#e6edf3";
const BACKGROUND: &str = "#161b22";

/// The first colours of a terminal: black, red, green, yellow, blue, magenta, cyan, white.
const COLOURS: [&str; 8] = ["#484f58", "#ff7b72", "#56d364", "#e3b341", "#79c0ff", "#d2a8ff", "#56d4dd", TEXT];

#[derive(PartialEq, Eq)]
struct Style {
    text: &'static str,
    background: &'static str,
    bold: bool,
    dim: bool,
}

impl Style {
    fn of(cell: &Cell) -> Self {
        let colour = |colour, default| match colour {
            Color::Idx(index) => COLOURS.get(usize::from(index)).copied().unwrap_or(default),
            Color::Default | Color::Rgb(..) => default,
        };
        let (text, background) = (colour(cell.fgcolor(), TEXT), colour(cell.bgcolor(), BACKGROUND));
        let (text, background) = if cell.inverse() { (background, text) } else { (text, background) };
        Self { text, background, bold: cell.bold(), dim: cell.dim() }
    }
}

/// Draws the screen.
pub(super) fn picture(screen: &Screen) -> String {
    let (rows, columns) = (screen.size().0.get(), screen.size().1.get());
    let (width, height) = (columns * WIDTH + 2 * MARGIN, rows * HEIGHT + 2 * MARGIN);
    let mut svg = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" width=\"{width}\" height=\"{height}\" \
         viewBox=\"0 0 {width} {height}\" font-size=\"15\" \
         font-family=\"ui-monospace, Menlo, Consolas, 'DejaVu Sans Mono', monospace\">\n\
         <rect width=\"{width}\" height=\"{height}\" rx=\"8\" fill=\"{BACKGROUND}\"/>\n"
    );
    for row in 0..rows {
        let cells: Vec<&Cell> = (0..columns).filter_map(|column| screen.cell(row, column)).collect();
        let (mut x, y) = (MARGIN, MARGIN + row * HEIGHT);
        for run in cells.chunk_by(|a, b| Style::of(a) == Style::of(b)) {
            let width = u16::try_from(run.len()).unwrap() * WIDTH;
            svg += &draw(run, x, y, width);
            x += width;
        }
    }
    svg + "</svg>\n"
}

/// Draws neighbouring characters that have the same style.
fn draw(run: &[&Cell], x: u16, y: u16, width: u16) -> String {
    let Style { text: colour, background, bold, dim } = Style::of(run[0]);
    let mut svg = String::new();
    if background != BACKGROUND {
        svg += &format!("<rect x=\"{x}\" y=\"{y}\" width=\"{width}\" height=\"{HEIGHT}\" fill=\"{background}\"/>\n");
    }
    let text: String = run.iter().map(|cell| if cell.has_contents() { cell.contents() } else { " " }).collect();
    if text.trim().is_empty() {
        return svg;
    }
    let text = text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
    let weight = if bold { " font-weight=\"bold\"" } else { "" };
    let opacity = if dim { " opacity=\"0.7\"" } else { "" };
    // Fonts differ in width. The given length keeps the columns in line.
    svg + &format!(
        "<text x=\"{x}\" y=\"{}\" fill=\"{colour}\"{weight}{opacity} textLength=\"{width}\" \
         lengthAdjust=\"spacingAndGlyphs\" xml:space=\"preserve\">{text}</text>\n",
        y + 14
    )
}
