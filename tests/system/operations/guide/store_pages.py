"""Stand-ins and checks for the pages about the store, logins, monitoring and backups."""

from world import Page

PAGES: dict[str, Page] = {}
