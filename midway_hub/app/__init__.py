"""The web app, the demo, and static HTML reports."""
