//! The model: the state that a store must have after a sequence of writes.

use super::*;

/// One write to the store.
#[derive(Clone, Debug)]
pub enum Write {
    Staged(Append),
    Entry(Entry),
    Seal(Incarnation),
    Checkpoint(Lsn, Vec<u8>),
    Committed(Lsn),
    Copied(Color, SeqNum, Vec<Record>),
    Truncate(Lsn),
    /// A damaged record was repaired, which leaves its contents unchanged.
    Repaired(Color, SeqNum),
}

/// The entries that were not truncated, in order, each with its index among the writes.
pub fn surviving_entries(writes: &[Write]) -> Vec<(usize, &Entry)> {
    let mut entries: Vec<(usize, &Entry)> = Vec::new();
    for (at, write) in writes.iter().enumerate() {
        match write {
            Write::Entry(entry) => entries.push((at, entry)),
            Write::Truncate(upto) => entries.retain(|(_, entry)| entry.lsn <= *upto),
            _ => {}
        }
    }
    entries
}

/// The state that a store must have after some writes.
#[derive(Default, PartialEq, Debug)]
pub struct Expected {
    pub fence: Option<Incarnation>,
    pub checkpoint: Option<(Lsn, Vec<u8>)>,
    /// The highest lsn known to be committed.
    pub committed: Lsn,
    pub entries: Vec<Entry>,
    /// The staged appends as recovery reports them, including those dropped since the last checkpoint.
    pub staged: Vec<Staged>,
    pub dropped: Vec<Token>,
    pub trims: BTreeMap<Color, SeqNum>,
    pub records: BTreeMap<(Color, SeqNum), Record>,
    pub marks: Vec<(Token, Marks)>,
    pub tag_trims: BTreeMap<(Color, Tag), SeqNum>,
    /// The record count of each void append, by its first number.
    pub voids: BTreeMap<(Color, SeqNum), u32>,
}

impl Expected {
    pub fn after(writes: &[Write]) -> Self {
        let mut expected = Self::default();
        let mut appends: BTreeMap<Token, Append> = BTreeMap::new();
        let mut numbers: BTreeMap<Token, (Color, SeqNum, u32)> = BTreeMap::new();
        let surviving: BTreeSet<usize> = surviving_entries(writes).into_iter().map(|(at, _)| at).collect();
        for (at, write) in writes.iter().enumerate() {
            match write {
                // Truncated entries are treated as never written.
                Write::Entry(_) if !surviving.contains(&at) => {}
                Write::Truncate(_) | Write::Repaired(..) => {}
                Write::Copied(color, first, records) => {
                    for (i, record) in (0..).zip(records) {
                        expected.records.insert((*color, first.plus(i).unwrap()), record.clone());
                    }
                }
                Write::Staged(append) => {
                    let token = append.token();
                    let color = append.color();
                    expected.staged.push(Staged { token, color, records: append.count(), digest: append.digest() });
                    appends.insert(token, append.clone());
                }
                Write::Entry(entry) => {
                    expected.entries.push(entry.clone());
                    match &entry.body {
                        Body::Assign(assigns) => {
                            for assign in assigns {
                                for (token, first) in assign.each() {
                                    expected.staged.retain(|staged| staged.token != token);
                                    numbers.insert(token, (assign.color, first, assign.records));
                                    for (i, record) in appends[&token].records().iter().enumerate() {
                                        let number = first.plus(i as u32).unwrap();
                                        expected.records.insert((assign.color, number), record.clone());
                                    }
                                }
                            }
                        }
                        // The tests close a session to drop the one append whose seq it names.
                        Body::CloseSession(session) => expected.dropped.push(token(session.lsn.0)),
                        Body::Trim { color, upto } => {
                            let trim = expected.trims.entry(*color).or_insert(*upto);
                            *trim = (*trim).max(*upto);
                        }
                        Body::Note(Note::TrimTag { color, tag, upto, .. }) => {
                            let trim = expected.tag_trims.entry((*color, tag.clone())).or_insert(*upto);
                            *trim = (*trim).max(*upto);
                        }
                        // In these tests the decision's token is that of the append.
                        Body::Note(Note::Resolve { decision, commit: false, .. }) => {
                            let (color, first, count) = numbers[decision];
                            expected.voids.insert((color, first), count);
                        }
                        _ => {}
                    }
                }
                Write::Seal(incarnation) => expected.fence = Some(*incarnation),
                Write::Committed(upto) => expected.committed = *upto,
                Write::Checkpoint(upto, state) => {
                    expected.checkpoint = Some((*upto, state.clone()));
                    expected.committed = expected.committed.max(*upto);
                    let dropped = std::mem::take(&mut expected.dropped);
                    expected.staged.retain(|staged| !dropped.contains(&staged.token));
                }
            }
        }
        let upto = expected.checkpoint.as_ref().map_or(Lsn(0), |(upto, _)| *upto);
        expected.entries.retain(|entry| entry.lsn > upto);
        let assigns = expected.entries.iter().filter_map(|entry| match &entry.body {
            Body::Assign(assigns) => Some(assigns),
            _ => None,
        });
        let numbered = assigns.flatten().flat_map(Assign::each).map(|(token, _)| token);
        let reported: BTreeSet<Token> = numbered.chain(expected.staged.iter().map(|staged| staged.token)).collect();
        let marks = reported.into_iter().map(|token| (token, appends[&token].marks()));
        expected.marks = marks.filter(|(_, marks)| !marks.is_empty()).collect();
        expected
    }

    pub fn is_void(&self, color: Color, number: SeqNum) -> bool {
        let before = self.voids.range((color, SeqNum::MIN)..=(color, number)).next_back();
        before.is_some_and(|((_, first), count)| first.plus(*count).is_some_and(|end| number < end))
    }

    pub fn is_trimmed_under(&self, color: Color, number: SeqNum, tag: &Tag) -> bool {
        self.tag_trims.get(&(color, tag.clone())).is_some_and(|point| number <= *point)
    }

    /// Whether the record is removed without a trim of its color, so that the store may lack it.
    pub fn is_removed(&self, color: Color, number: SeqNum, record: &Record) -> bool {
        let tags = record.tags();
        let all_tags_trimmed = !tags.is_empty() && tags.iter().all(|tag| self.is_trimmed_under(color, number, tag));
        all_tags_trimmed || self.is_void(color, number)
    }

    pub fn trimmed(&self, color: Color, number: SeqNum) -> bool {
        self.trims.get(&color).is_some_and(|trim| number <= *trim)
    }

    /// The name of the first part of `recovered` that differs from the model.
    pub fn differs(&self, recovered: &Recovered) -> Option<&'static str> {
        let checkpoint = recovered.checkpoint.as_ref().map(|(upto, state)| (*upto, state.to_vec()));
        let committed = recovered.checkpoint.as_ref().map_or(Lsn(0), |(upto, _)| *upto).max(recovered.committed);
        let same = [
            ("commit lsn", self.committed == committed),
            ("fence", self.fence == recovered.fence),
            ("checkpoint", self.checkpoint == checkpoint),
            ("entries", self.entries == recovered.entries),
            ("staged", self.staged == recovered.staged),
            ("marks", self.marks == recovered.marks),
        ];
        same.iter().find(|(_, same)| !same).map(|(what, _)| *what)
    }
}
