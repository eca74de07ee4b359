"""Running a site: joining, releases, and thousands of members."""
