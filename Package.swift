// swift-tools-version: 6.0
// The client library for Swift. SwiftPM looks for this file at the root of a repository. See clients/swift/README.md.

import PackageDescription

let package = Package(
    name: "Posthorn",
    platforms: [.iOS(.v15), .macOS(.v12)],
    products: [.library(name: "Posthorn", targets: ["Posthorn"])],
    targets: [.target(name: "Posthorn", path: "clients/swift/Sources/Posthorn")]
)
