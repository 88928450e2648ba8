//! Writes lists for `JSON.parse`.

/// An array, with what `push` writes for each item.
pub(crate) fn array<T>(items: impl IntoIterator<Item = T>, push: impl Fn(&mut String, T)) -> String {
    let mut json = String::from("[");
    for item in items {
        if json.len() > 1 {
            json.push(',');
        }
        push(&mut json, item);
    }
    json.push(']');
    json
}

/// An array of strings.
pub(crate) fn strings<'a>(texts: impl IntoIterator<Item = &'a str>) -> String {
    array(texts, push_string)
}

pub(crate) fn push_string(json: &mut String, text: &str) {
    json.push('"');
    for character in text.chars() {
        if character < ' ' || character == '"' || character == '\\' {
            json.push_str("\\u00");
            let code = u32::from(character);
            json.extend([code >> 4, code & 15].into_iter().filter_map(|digit| char::from_digit(digit, 16)));
        } else {
            json.push(character);
        }
    }
    json.push('"');
}
