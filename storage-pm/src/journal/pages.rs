//! Reads single pages of the journal's page files.

use std::io;
use std::sync::Arc;

use flexlog_protocol::checksum::crc32c;
use flexlog_protocol::journal::{Page, PageError, PageReader, ReadPages};
use flexlog_protocol::table::Block;

use super::name_of;
use crate::ssd::{Folder, Reading, lacks_descriptor};

#[derive(Debug)]
pub(super) struct PageFiles(pub(super) Arc<dyn Folder>);

fn read_page(file: &dyn Reading, page: Page) -> io::Result<Block> {
    let mut bytes = vec![0; page.len.into()];
    file.read_at(page.offset.into(), &mut bytes)?;
    let block = (crc32c(&bytes) == page.crc).then(|| Block::from_bytes(&bytes)).flatten();
    block.ok_or_else(|| io::Error::other(format!("the page at byte {} is damaged", page.offset)))
}

impl PageReader for PageFiles {
    fn read(&self, pages: &[Page]) -> ReadPages {
        let mut results = Vec::with_capacity(pages.len());
        for of_file in pages.chunk_by(|one, next| one.file == next.file) {
            let name = name_of(of_file[0].file);
            let failed = |error: &io::Error| PageError {
                why: format!("{}/{name}: {error}", self.0.describe()),
                is_damage: !lacks_descriptor(error),
            };
            let file = self.0.open(&name);
            let read = |page| read_page(&**file.as_ref().map_err(failed)?, page).map_err(|error| failed(&error));
            results.extend(of_file.iter().map(|page| (*page, read(*page))));
        }
        results
    }
}
