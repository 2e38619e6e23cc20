"""Reads the shop's pages as a browser does, so that a test sends only what a button would send."""

import re
from html.parser import HTMLParser


class Page(HTMLParser):
    def __init__(self, html):
        super().__init__()
        self.buttons, self.parts = {}, []
        self.feed(re.sub(r"(?s)<script>.*</script>", "", html))
        self.text = " ".join("".join(self.parts).split())

    def handle_starttag(self, tag, attributes):
        attributes = dict(attributes)
        field = {attributes["name"]: attributes.get("value")} if "name" in attributes else {}
        if tag == "form":
            self.action, self.fields = attributes.get("action"), {}
        elif tag == "input":
            self.fields |= field
        elif tag == "button":
            self.buttons[attributes["data-action"]] = attributes.get("formaction", self.action), self.fields | field

    def handle_data(self, data):
        self.parts.append(data)
