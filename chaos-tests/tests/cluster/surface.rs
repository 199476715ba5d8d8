//! Programs that were written for a release keep working.
