//! Reads CSV as spreadsheets save it: with commas, semicolons or tabs, any line ends, and empty rows.

use std::io::{self, BufRead, Chain, Cursor, ErrorKind, Read};

use csv::StringRecord;

/// The header must begin within this many bytes.
const HEAD_BYTES: u64 = 64 << 10;
/// The maximum length of a row. An unclosed quote would otherwise bring the rest of a file into memory.
const MAX_ROW_BYTES: usize = 1 << 20;

/// A CSV file whose first row that is not empty names its columns.
#[derive(Debug)]
pub struct CsvReader<R> {
    reader: csv::Reader<LineFeed<Chain<Cursor<Vec<u8>>, R>>>,
    record: StringRecord,
    header: Vec<String>,
    header_line: u64,
    /// The header's fields, including the unnamed ones at its end.
    saved_width: usize,
    delimiter: u8,
}

/// A row with at least one value.
#[derive(Debug, PartialEq, Eq)]
pub struct CsvRow<'a> {
    /// The line on which it begins, counting from 1.
    pub line: u64,
    /// The values, untrimmed. Their number may differ from the header's.
    pub fields: Vec<&'a str>,
    /// Whether it ends with a line break. Only that shows that a file's last value is whole.
    pub is_terminated: bool,
}

impl<R: BufRead> CsvReader<R> {
    /// Reads the header of `text`, which is usually a [`TextReader`](crate::TextReader).
    pub fn new(mut text: R) -> io::Result<Self> {
        let mut head = Vec::new();
        text.by_ref().take(HEAD_BYTES).read_to_end(&mut head)?;
        let is_row = |line: &&[u8]| !line.trim_ascii().is_empty();
        let first = head.split(|byte| is_line_break(*byte)).find(is_row).unwrap_or_default();
        // Excel reads the delimiter from a line such as `sep=;`, in which it is the only one. The last one wins a tie.
        let names_delimiter = matches!(first.trim_ascii_start(), [b's', b'e', b'p', b'=', ..]);
        let delimiter = (*b"\t;,")
            .into_iter()
            .max_by_key(|delimiter| first.split(|byte| byte == delimiter).count())
            .unwrap_or(b',');

        let reader = csv::ReaderBuilder::new()
            .delimiter(delimiter)
            .flexible(true)
            .has_headers(false)
            .from_reader(LineFeed {
                text: Cursor::new(head).chain(text),
                line: 0,
                last: b'\n',
                row: (0, 0),
                is_quoted: false,
            });
        let record = StringRecord::new();
        let mut csv =
            Self { reader, record, header: Vec::new(), header_line: 1, saved_width: 0, delimiter };
        if names_delimiter {
            csv.next_row()?;
        }

        if let Some(CsvRow { line, fields, .. }) = csv.next_row()? {
            let mut header: Vec<_> = fields.iter().map(|name| name.trim().to_owned()).collect();
            (csv.header_line, csv.saved_width) = (line, header.len());
            while header.pop_if(|name| name.is_empty()).is_some() {}
            csv.header = header;
        }
        Ok(csv)
    }

    /// The trimmed names of the columns. An empty file has none.
    pub fn header(&self) -> &[String] {
        &self.header
    }

    /// The line of the header, counting from 1.
    pub const fn header_line(&self) -> u64 {
        self.header_line
    }

    /// The byte between fields.
    pub const fn delimiter(&self) -> u8 {
        self.delimiter
    }

    /// Finds a column in any letter case. Fails if several have this name.
    pub fn column(&self, name: &str) -> io::Result<Option<usize>> {
        let mut found =
            (0..self.header.len()).filter(|at| self.header[*at].eq_ignore_ascii_case(name));
        let first = found.next();
        if found.next().is_some() {
            let message = format!("column `{name}` appears twice: keep one");
            return Err(io::Error::new(ErrorKind::InvalidData, message));
        }
        Ok(first)
    }

    /// Reads the next row that has a value.
    pub fn next_row(&mut self) -> io::Result<Option<CsvRow<'_>>> {
        loop {
            let feed = self.reader.get_mut();
            (feed.row, feed.is_quoted) = ((feed.line, 0), false);
            let has_row = self.reader.read_record(&mut self.record).map_err(|error| {
                let kind = match error.kind() {
                    csv::ErrorKind::Io(cause) => cause.kind(),
                    _ => ErrorKind::InvalidData,
                };
                io::Error::new(kind, error)
            })?;
            if !has_row {
                return Ok(None);
            }
            if !self.record.as_slice().trim().is_empty() {
                break;
            }
        }

        // Spreadsheets save columns that were once in use.
        let mut fields: Vec<_> = self.record.iter().collect();
        let width = self.header.len();
        if fields.len() == self.saved_width && fields[width..].iter().all(|it| it.is_empty()) {
            fields.truncate(width);
        }
        let later_lines = self.record.as_slice().lines().count() as u64 - 1;
        let line = self.reader.get_ref().line - later_lines;
        // The rows after an unclosed quote would silently become a part of its value.
        if later_lines > 0 && self.reader.get_ref().is_quoted {
            let message = format!("line {line} has a value that never ends: close its quotes");
            return Err(io::Error::new(ErrorKind::InvalidData, message));
        }
        Ok(Some(CsvRow { line, fields, is_terminated: self.is_terminated() }))
    }

    /// Whether the text so far ends with a line break.
    pub fn is_terminated(&self) -> bool {
        is_line_break(self.reader.get_ref().last)
    }
}

const fn is_line_break(byte: u8) -> bool {
    matches!(byte, b'\r' | b'\n')
}

/// Hands out at most one line per read, so that `line` is where the parser is. Its own count misses blank lines.
#[derive(Debug)]
struct LineFeed<R> {
    text: R,
    line: u64,
    last: u8,
    /// The line on which the previous row ended, and the bytes since.
    row: (u64, usize),
    /// Whether those bytes have an odd number of quotes.
    is_quoted: bool,
}

impl<R: BufRead> Read for LineFeed<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let text = self.text.fill_buf()?;
        let mut line = text.split_inclusive(|byte| is_line_break(*byte)).next().unwrap_or_default();
        let length = line.read(into)?;
        self.text.consume(length);

        self.is_quoted ^=
            into[..length].iter().fold(false, |is_odd, byte| is_odd ^ (*byte == b'"'));
        self.row.1 += length;
        if self.row.1 > MAX_ROW_BYTES {
            let message = format!(
                "the row after line {} has more than {MAX_ROW_BYTES} bytes: close its quotes",
                self.row.0
            );
            return Err(io::Error::new(ErrorKind::InvalidData, message));
        }
        if length > 0 {
            let begins_line = is_line_break(self.last) && [self.last, into[0]] != *b"\r\n";
            self.line += u64::from(begins_line);
            self.last = into[length - 1];
        }
        Ok(length)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The line, customer and usage of each row.
    fn rows(text: &str) -> io::Result<Vec<(u64, String, String)>> {
        let mut csv = CsvReader::new(text.as_bytes())?;
        let (customer, used) = (csv.column("customer")?, csv.column("used")?);
        let mut rows = Vec::new();
        while let Some(CsvRow { line, fields, .. }) = csv.next_row()? {
            assert_eq!(fields.len(), 2, "{text:?}");
            let value = |column: Option<usize>| column.map_or("", |at| fields[at]).to_owned();
            rows.push((line, value(customer), value(used)));
        }
        Ok(rows)
    }

    #[test]
    fn saved_variants_give_the_same_rows_and_lines() {
        let expected = [(3, "a,b;c".into(), "1".into()), (6, "#é".into(), "2".into())];
        for text in [
            "\ncustomer|used\n\"a,b;c\"|1\n\n|\n#é|2\n",
            "|\n USED |Customer\n1|\"a,b;c\"\n \n\n2|#é",
            "\ncustomer|used||\n\"a,b;c\"|1||\n|||\n\n#é|2||\n|||\n",
        ] {
            for delimiter in [",", ";", "\t"] {
                for end in ["\n", "\r\n", "\r"] {
                    let text = text.replace('|', delimiter).replace('\n', end);
                    assert_eq!(rows(&text).unwrap(), expected, "{text:?}");
                }
            }
        }
    }

    #[test]
    fn a_row_is_on_the_line_where_it_begins() {
        let found = rows("customer,used\r\n\"a\r\nb\",1\r\nc,\"2\r\n3\"\r\n").unwrap();
        assert_eq!(found.iter().map(|row| row.0).collect::<Vec<_>>(), [2, 4]);
    }

    #[test]
    fn a_first_line_may_name_the_delimiter() {
        assert_eq!(
            rows("sep=;\ncustomer;used\na,b,c;1\n").unwrap(),
            [(3, "a,b,c".into(), "1".into())]
        );
    }

    #[test]
    fn a_quote_that_swallows_rows_is_refused() {
        let error = rows("customer,used\n5\" disks,1\nc,\"2\nd,3\n").unwrap_err();
        assert!(error.to_string().contains("line 3 has a value that never ends"), "{error}");
    }

    #[test]
    fn an_unclosed_quote_is_refused_before_the_end_of_the_file() {
        let text = format!("customer,used\n\"a,1\n{}", "b,2\n".repeat(MAX_ROW_BYTES));
        assert!(rows(&text).unwrap_err().to_string().contains("the row after line 1 has more"));
    }

    #[test]
    fn refuses_a_repeated_column() {
        assert!(
            rows("customer,used,Used\n").unwrap_err().to_string().contains("`used` appears twice")
        );
    }
}
