"""Stand-ins and checks for the pages about the site and its services."""

from world import Page

PAGES: dict[str, Page] = {}
