"""Search of videos by motion and appearance (`search`), and selection of diverse subsets (`curation`)."""
