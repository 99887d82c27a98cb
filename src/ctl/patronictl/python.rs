//! What Python does with JSON and numbers.

use serde_json::Value;

use pgherd_config::yaml::float_repr;

/// `json.dumps(value)`: one line, blanks after `,` and `:`, ASCII only.
pub(super) fn json(value: &Value) -> String {
    match value {
        Value::Array(items) => format!("[{}]", items.iter().map(json).collect::<Vec<_>>().join(", ")),
        Value::Object(map) => {
            let pair = |(key, value): (&String, &Value)| format!("{}: {}", json_text(key), json(value));
            format!("{{{}}}", map.iter().map(pair).collect::<Vec<_>>().join(", "))
        }
        Value::String(text) => json_text(text),
        Value::Number(number) if number.is_f64() => float_repr(number.as_f64().unwrap_or_default()),
        other => other.to_string(),
    }
}

fn json_text(text: &str) -> String {
    let mut quoted = String::from("\"");
    for c in text.chars() {
        match c {
            '"' => quoted.push_str("\\\""),
            '\\' => quoted.push_str("\\\\"),
            '\n' => quoted.push_str("\\n"),
            '\r' => quoted.push_str("\\r"),
            '\t' => quoted.push_str("\\t"),
            '\u{8}' => quoted.push_str("\\b"),
            '\u{c}' => quoted.push_str("\\f"),
            ' '..='~' => quoted.push(c),
            other => {
                let mut units = [0; 2];
                quoted.extend(other.encode_utf16(&mut units).iter().map(|unit| format!("\\u{unit:04x}")));
            }
        }
    }
    quoted.push('"');
    quoted
}

/// Converts bytes to MB (2^20 bytes), rounded half to even as Python's `round`.
pub(super) fn megabytes(bytes: u64) -> u64 {
    const MB: u64 = 1_048_576;
    let (whole, rest) = (bytes / MB, bytes % MB);
    let up = rest > MB / 2 || (rest == MB / 2 && whole % 2 == 1);
    whole + u64::from(up)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn halves_are_rounded_to_even() {
        assert_eq!([524_288, 524_289, 1_572_864, 2_621_440].map(megabytes), [0, 1, 2, 2]);
    }

    #[test]
    fn json_is_ascii() {
        let value = serde_json::json!({ "a": [1, 2.0, "é\"\n😀"], "b": {} });
        assert_eq!(json(&value), r#"{"a": [1, 2.0, "\u00e9\"\n\ud83d\ude00"], "b": {}}"#);
    }
}
