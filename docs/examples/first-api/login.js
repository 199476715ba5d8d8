// @ts-check
// Stands in for your login service, and prints a token for any user: node login.js USER
const { readFileSync } = require("node:fs");
// @ts-ignore: `npm install` adds this package.
const jwt = require("jsonwebtoken");

const subject = process.argv[2];
if (!subject) {
  console.error("the user is missing: run node login.js USER");
  process.exit(2);
}

const key = readFileSync(`${__dirname}/login.key`, "utf8").trim();
console.log(jwt.sign({}, key, { subject, issuer: "https://login.example.com/", audience: "chat", expiresIn: "1h" }));
