//! The image that `config/Dockerfile` describes, with the binary under test in place of the one that it builds.

use super::hosts::{Environment, Host};

pub(super) struct Image {
    /// The instructions of the last stage.
    stage: String,
}

impl Image {
    pub(super) fn read() -> Self {
        let stage = super::read_shipped("config/Dockerfile").rsplit_once("\nFROM ").unwrap().1.to_owned();
        let image = Self { stage };
        assert!(image.instruction("COPY").ends_with(" /usr/local/bin/highwater"));
        image
    }

    /// Returns the rest of the line that starts with these words.
    fn instruction(&self, start: &str) -> &str {
        self.stage.lines().find_map(|line| line.strip_prefix(start)).unwrap_or_else(|| panic!("no {start}")).trim()
    }

    /// Returns the command of an instruction in exec form.
    pub(super) fn command(&self, instruction: &str) -> Vec<String> {
        let arguments = self.instruction(instruction);
        serde_json::from_str(&arguments[arguments.find('[').unwrap()..]).unwrap()
    }

    pub(super) fn environment(&self) -> Environment {
        let user = self.instruction("USER").split(':').next().unwrap().parse().unwrap();
        Environment { user, directory: self.instruction("WORKDIR").into(), variables: Default::default() }
    }

    /// Creates the image's directories on a host, or gives the volumes that are mounted there their owner.
    pub(super) fn create_directories(&self, host: &Host) {
        host.run_as_root(&format!("install {}", self.instruction("RUN install")));
    }
}
