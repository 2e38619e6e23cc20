// usage: node --experimental-vm-modules main.js FRONTEND_URL
//
// Tests the scripts of the dashboard with a simulated browser, API and clock. The frontend supplies only the page and the
// scripts. All files share a process, because jsdom loads slowly. tests/e2e/api/packages.rs runs this.

import "./connection.js";
import "./holds.js";
import "./lists.js";
import "./operations.js";
import "./playground.js";
import "./replay.js";
import "./results.js";
